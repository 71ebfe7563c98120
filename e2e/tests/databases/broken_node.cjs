// Handlers for node-postgres with one mistake each, which the path selects. Do not copy them.
//
// The arguments are the port and the version. The version `correct` serves every path without a mistake.

const { createServer } = require("node:http");
const { json } = require("node:stream/consumers");
const { Pool } = require("pg");

const [PORT, VERSION] = process.argv.slice(2);
const INSERT = "INSERT INTO orders (subscription, number, coupon) VALUES ($1, $2, $3)";
const FINISH = "SELECT pyramid_finish()";
const UNIQUE_VIOLATION = "23505";

const log = (error) => console.error(error.message);
const pool = new Pool({ connectionString: process.env.DATABASE_URL });
pool.on("connect", (client) => client.on("error", log));
pool.on("error", () => {});
process.on("unhandledRejection", log);

async function save(client, [subscription, number, coupon]) {
  await client.query("SAVEPOINT record");
  try {
    await client.query(INSERT, [subscription, number, coupon]);
  } catch (error) {
    if (error.code !== UNIQUE_VIOLATION) throw error;
    await client.query("ROLLBACK TO record");
    await client.query(INSERT, [subscription, number, null]);
  }
}

const handlers = {
  async correct(client, orders) {
    for (const order of orders) await save(client, order);
    await client.query(FINISH);
    await client.query("COMMIT");
  },

  async "catches-duplicate"(client, orders) {
    for (const order of orders) await client.query(INSERT, order).catch(log);
    await client.query(FINISH);
    await client.query("COMMIT");
  },

  // The COMMIT of an aborted transaction is a rollback, and reports no error.
  async "forgets-await"(client, orders) {
    for (const order of orders) client.query(INSERT, order);
    client.query(FINISH);
    await client.query("COMMIT");
  },

  // The constraint fails in the commit, which runs after the response.
  async "responds-before-commit"(client, orders, accept) {
    await client.query("SET CONSTRAINTS coupon_is_used_once DEFERRED");
    for (const order of orders) await client.query(INSERT, order);
    await client.query(FINISH);
    accept();
    await client.query("COMMIT");
  },

  async "fails-records"(client, orders) {
    for (const order of orders) await client.query(INSERT.replace("coupon", "voucher"), order);
    await client.query(FINISH);
    await client.query("COMMIT");
  },
};

createServer(async (request, response) => {
  const respond = (status, body) => response.headersSent || response.writeHead(status).end(JSON.stringify(body));
  const name = VERSION === "correct" ? "correct" : request.url.slice(1);
  const push = await json(request);
  if (name === "fails-requests") return respond(500, "a setting is missing");

  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    await client.query("SELECT pyramid_begin($1)", [push.timeout_ms]);
    const { rows } = await client.query("SELECT * FROM pyramid_advance($1, $2, $3)", [push.cursor, push.base, push.positions]);
    if (!rows[0].matched) {
      await client.query("ROLLBACK");
      return respond(409, { position: rows[0].stored });
    }
    const orders = push.records.map((record) => JSON.parse(record.value)).map((it) => [push.subscription, it.number, it.coupon]);
    const accept = () => respond(200, { position: push.next });
    await handlers[name](client, orders, accept);
    accept();
  } catch (error) {
    await client.query("ROLLBACK");
    respond(500, error.message);
  } finally {
    client.release();
  }
}).listen(PORT, "127.0.0.1");
