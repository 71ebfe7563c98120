// Handlers for node-postgres with one mistake each, which the path selects. Do not copy them.
//
// The arguments are the port and the version. The version `correct` serves every path without a mistake.

const { createServer } = require("node:http");
const { json } = require("node:stream/consumers");
const { setTimeout: sleep } = require("node:timers/promises");
const { Client, Pool } = require("pg");

const [PORT, VERSION] = process.argv.slice(2);
const INSERT = "INSERT INTO orders (subscription, number, coupon) VALUES ($1, $2, $3)";
const UNIQUE_VIOLATION = "23505";
const RECORD_MS = 20;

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

const finish = async (client) => (await client.query("SELECT pyramid_finish()")).rows[0].pyramid_finish;

async function finishAndCommit(client) {
  const text = await finish(client);
  await client.query("COMMIT");
  return text;
}

// Each subscription stands for an application with one global client.
const globalClients = {};

async function connectGlobalClient() {
  const client = new Client({ connectionString: process.env.DATABASE_URL }).on("error", log);
  await client.connect();
  return client;
}

const handlers = {
  async correct(client, orders) {
    for (const order of orders) await save(client, order);
    return finishAndCommit(client);
  },

  async "catches-duplicate"(client, orders) {
    for (const order of orders) await client.query(INSERT, order).catch(log);
    return finishAndCommit(client);
  },

  async "forgets-await"(client, orders) {
    for (const order of orders) client.query(INSERT, order);
    return finishAndCommit(client);
  },

  // The constraint fails in the commit, which runs after the response.
  async "responds-before-commit"(client, orders, accept) {
    await client.query("SET CONSTRAINTS coupon_is_used_once DEFERRED");
    for (const order of orders) await client.query(INSERT, order);
    accept(await finish(client));
    await client.query("COMMIT");
  },

  async "fails-records"(client, orders) {
    for (const order of orders) await client.query(INSERT.replace("coupon", "voucher"), order);
    return finishAndCommit(client);
  },

  // The wait makes the pushes of the shards overlap.
  async "shares-client"(client, orders) {
    for (const order of orders) {
      await sleep(RECORD_MS);
      await save(client, order);
    }
    return finishAndCommit(client);
  },
};

createServer(async (request, response) => {
  const respond = (status, body) => response.headersSent || response.writeHead(status).end(body);
  const name = VERSION === "correct" ? "correct" : request.url.slice(1);
  const push = await json(request);
  if (name === "fails-requests") return respond(500, "a setting is missing");

  const isShared = name === "shares-client";
  const client = await (isShared ? (globalClients[push.subscription] ??= connectGlobalClient()) : pool.connect());
  try {
    await client.query("BEGIN");
    const { rows } = await client.query("SELECT pyramid_begin($1)", [request.headers["pyramid-ticket"]]);
    const orders = push.records.map((record) => JSON.parse(record.value)).map((it) => [push.subscription, it.number, it.coupon]);
    const accept = (text) => respond(200, text);
    accept(await (rows[0].pyramid_begin ? handlers[name](client, orders, accept) : finishAndCommit(client)));
  } catch (error) {
    await client.query("ROLLBACK").catch(log);
    respond(500, error.message);
  } finally {
    if (!isShared) client.release();
  }
}).listen(PORT, "127.0.0.1");
