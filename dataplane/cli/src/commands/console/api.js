// Sends requests to the console. The token in the page's address signs them, and is never sent: while the
// console is down, any user of the machine can listen on its port. `signature.rs` has the format.

/** The time after which a frozen console is reported. It is longer than its own timeouts. */
const TIMEOUT_MS = 17000;
const SIGNATURE_HEADER = "console-signature";
const RUN_HEADER = "console-run";

const encode = (text) => new TextEncoder().encode(text);
const key = crypto.subtle.importKey("raw", encode(location.pathname.split("/")[1]), { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);

async function sign(text) {
  const signature = new Uint8Array(await crypto.subtle.sign("HMAC", await key, encode(text)));
  return Array.from(signature, (it) => it.toString(16).padStart(2, "0")).join("");
}

export const parameters = (values) =>
  new URLSearchParams(Object.entries(values).filter(([, value]) => value != null && value !== ""));

/** The id of the console's process, as of the last refusal. */
let run = "";

/** Returns the parsed response, or null unless it comes from a console that has the token. */
async function exchange(target, signal) {
  const signature = await sign(`request\n${run}\n${target}`);
  const response = await fetch(target, { signal, redirect: "manual", headers: { [SIGNATURE_HEADER]: signature } });
  const body = await response.text();
  run = response.headers.get(RUN_HEADER) ?? run;
  const isAuthentic = response.headers.get(SIGNATURE_HEADER) === (await sign(`response\n${signature}\n${body}`));
  return isAuthentic ? JSON.parse(body) : null;
}

function failure(error, keepsAddress) {
  if (error.name === "TimeoutError") return `The console has not responded for ${TIMEOUT_MS / 1000} s.`;
  return keepsAddress
    ? "`pyramid dev` has stopped. Leave this page open: it continues when `pyramid dev` runs again."
    : "The console has stopped. Run `pyramid console` again, and open the address that it prints.";
}

/** Returns the response, or `{error}`. `keepsAddress` is whether a console that has stopped can return. */
export async function request(path, query, signal, keepsAddress) {
  const attempt = () => exchange(`/api/${path}?${parameters(query)}`, AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]));
  // The first attempt after a start of the console only learns its id.
  const response = await attempt().then((it) => it ?? attempt()).catch((error) => ({ error: failure(error, keepsAddress) }));
  signal.throwIfAborted();
  return response ?? { error: "Another program or another console has this port now. Do not reload this page; open the address that Pyramid printed last." };
}
