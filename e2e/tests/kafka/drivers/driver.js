// Drives kafkajs. clients.py describes the commands.
const { createInterface } = require("node:readline");
const { CompressionTypes, Kafka } = require("kafkajs");

const decode = (text) => (text === null ? null : Buffer.from(text, "base64"));
const logCreator = () => ({ log }) => console.error(log.message, log.error ?? "");
let producer;
let sendOptions;

function toMessage({ key, value, time, headers }) {
  const byName = {};
  for (const header of headers) (byName[header.key] ??= []).push(decode(header.value));
  return { key: decode(key), value: decode(value), timestamp: time, headers: byName };
}

async function using(client, action) {
  await client.connect();
  await action(client).finally(() => client.disconnect());
}

async function run({ name, address, topic, messages, compression, acks, idempotent }) {
  const kafka = new Kafka({ brokers: [address], logCreator });
  switch (name) {
    case "open":
      sendOptions = { acks, compression: { gzip: CompressionTypes.GZIP }[compression] };
      producer = kafka.producer({ idempotent });
      return producer.connect();
    case "send": {
      const [response] = await producer.send({ topic, messages: messages.map(toMessage), ...sendOptions });
      const base = Number(response?.baseOffset ?? -1);
      return messages.map((_, index) => (base < 0 ? -1 : base + index));
    }
    case "close":
      return producer.disconnect();
    case "subscribe":
      return using(kafka.consumer({ groupId: "group" }), async (consumer) => {
        await consumer.subscribe({ topic });
        await new Promise((resolve, reject) => {
          consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || reject(payload.error));
          consumer.run({ eachMessage: async () => resolve() }).catch(reject);
        });
      });
    case "transact":
      return using(kafka.producer({ transactionalId: "transaction" }), (it) => it.transaction());
    case "create":
      return using(kafka.admin(), (admin) => admin.createTopics({ topics: [{ topic }] }));
    case "delete":
      return using(kafka.admin(), (admin) => admin.deleteTopics({ topics: [topic] }));
  }
}

async function main() {
  for await (const line of createInterface({ input: process.stdin })) {
    const response = await run(JSON.parse(line)).then(
      (offsets) => ({ offsets }),
      (error) => ({ error: [error, ...(error.errors ?? [])].join(": ") }),
    );
    console.log(JSON.stringify(response));
  }
}

main();
