// A wrong handler: each statement takes any connection of a pool of 10. Usage: node pool_query.cjs PORT
const { createServer } = require("node:http");
const { json } = require("node:stream/consumers");
const { Pool } = require("pg");

const pool = new Pool({ connectionString: process.env.DATABASE_URL });
pool.on("connect", (client) => client.on("error", () => {}));
pool.on("error", () => {});

createServer(async (request, response) => {
  try {
    const push = await json(request);
    await pool.query("BEGIN");
    const begun = await pool.query("SELECT pyramid_begin($1) AS matches", [request.headers["pyramid-ticket"]]);
    for (const record of begun.rows[0].matches ? push.records : []) {
      await pool.query("INSERT INTO invoices VALUES ($1)", [JSON.parse(record.value).n]);
    }
    const finished = await pool.query("SELECT pyramid_finish() AS text");
    await pool.query("COMMIT");
    response.end(finished.rows[0].text);
  } catch (error) {
    await pool.query("ROLLBACK").catch(() => {});
    response.writeHead(500).end(error.message);
  }
}).listen(Number(process.argv[2]), "127.0.0.1");
