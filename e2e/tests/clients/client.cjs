// The JavaScript client of test_clients.py, which describes the commands.
const { readFileSync } = require("node:fs");
const { CloudEvent, HTTP } = require("cloudevents");
const { EventSource } = require("eventsource");

const VERSION = { "Pyramid-Version": "1" };

async function status(url, headers, body) {
  try {
    const response = await fetch(url, { method: "POST", headers: { ...headers, ...VERSION }, body });
    await response.text();
    return response.status;
  } catch (error) {
    console.error(error);
    return 0;
  }
}

const convertAttributes = (headers, convert) =>
  Object.fromEntries(Object.entries(headers).map(([name, value]) => [name, name.startsWith("ce-") ? convert(value) : value]));

const commands = {
  send({ attributes, data }, url, mode) {
    const bytes = Buffer.from(data, "base64");
    const parse = attributes.datacontenttype.endsWith("json") ? JSON.parse : { "text/plain": String }[attributes.datacontenttype];
    const event = new CloudEvent({ ...attributes, data: parse ? parse(bytes) : new Uint8Array(bytes) });
    const { headers, body } = mode === "structured" ? HTTP.structured(event) : HTTP.binary(event);
    return status(url, mode === "binary" ? convertAttributes(headers, encodeURIComponent) : headers, body);
  },

  read(record, mode) {
    const stored = Object.fromEntries(record.headers.map(({ name, value }) => [name, value]));
    const headers = mode === "binary" ? convertAttributes(stored, decodeURIComponent) : stored;
    const { data, data_base64, ...attributes } = HTTP.toEvent({ headers });
    return { attributes, data: record.value_base64 ?? Buffer.from(record.value).toString("base64") };
  },

  post: (size, url) => status(url, {}, Buffer.alloc(size)),
};

function follow(url) {
  const source = new EventSource(url, {
    fetch: (url, init) => fetch(url, { ...init, headers: { ...init.headers, ...VERSION } }),
  });
  source.addEventListener("start", () => console.log("start"));
  source.onmessage = (event) => console.log(JSON.parse(event.data).value);
  source.addEventListener("error", (event) => console.log(event.data ? JSON.parse(event.data).reason : "disconnected"));
}

async function main(command, ...args) {
  if (command === "follow") return follow(...args);
  const outputs = [];
  for (const input of JSON.parse(readFileSync(0))) outputs.push(await commands[command](input, ...args));
  console.log(JSON.stringify(outputs));
}

main(...process.argv.slice(2));
