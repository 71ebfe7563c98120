// Shows Protobuf without its schema, by field number, much as `protoc --decode_raw` does.
// The format is described at https://protobuf.dev/programming-guides/encoding/.

/** The number of nested messages that are decoded. Deeper ones are shown as bytes. */
const DEPTH_MAX = 32;
const FIELD_NUMBER_MAX = 2 ** 29 - 1;
const VARINT = 0;
const FIXED64 = 1;
const LENGTH_DELIMITED = 2;
const FIXED32 = 5;

export const hex = (bytes) => Array.from(bytes, (it) => it.toString(16).padStart(2, "0")).join(" ");

/** Returns the number, wire type and value of each field, or null unless the bytes are exactly one message. */
function parse(bytes) {
  let at = 0;
  const varint = () => {
    for (let [value, shift] = [0n, 0n]; at < bytes.length && shift < 64n; shift += 7n) {
      value |= BigInt(bytes[at] & 127) << shift;
      if (bytes[at++] < 128) return value >> 64n ? null : value;
    }
    return null;
  };
  const take = (length) => (length == null || length > bytes.length - at ? null : bytes.subarray(at, (at += Number(length))));
  const readers = { [VARINT]: varint, [FIXED64]: () => take(8), [LENGTH_DELIMITED]: () => take(varint()), [FIXED32]: () => take(4) };
  const fields = [];
  while (at < bytes.length) {
    const tag = varint() ?? 0n;
    const number = Number(tag >> 3n);
    const type = Number(tag & 7n);
    const value = readers[type]?.();
    if (number === 0 || number > FIELD_NUMBER_MAX || value == null) return null;
    fields.push([number, type, value]);
  }
  return fields;
}

/** Returns the bytes as a string, or null if they are not printable UTF-8. */
function toText(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return /[^\P{Cc}\t\n\r]/u.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** Only the schema defines whether a fixed-size field is an integer or a float, so both are shown. */
function fixed(bytes) {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  return bytes.length === 4
    ? `${view.getInt32(0, true)} (as float: ${+view.getFloat32(0, true).toPrecision(7)})`
    : `${view.getBigInt64(0, true)} (as double: ${view.getFloat64(0, true)})`;
}

function* lines(fields, depth) {
  for (const [number, type, value] of fields) {
    const start = `${"  ".repeat(depth)}${number}`;
    if (type !== LENGTH_DELIMITED) {
      yield `${start}: ${type === VARINT ? BigInt.asIntN(64, value) : fixed(value)}`;
      continue;
    }
    // Many short strings are also valid messages, so text wins. But a line feed is the tag of field 1.
    const text = toText(value);
    const nested = (text == null || text.startsWith("\n")) && depth < DEPTH_MAX && parse(value);
    if (nested) {
      yield `${start} {`;
      yield* lines(nested, depth + 1);
      yield `${"  ".repeat(depth)}}`;
    } else {
      yield `${start}: ${text == null ? `hex ${hex(value)}` : JSON.stringify(text)}`;
    }
  }
}

/** Returns one field per line, or null if the bytes are no message. It stops after `length` characters. */
export function decode(bytes, length) {
  const fields = parse(bytes);
  if (!fields?.length) return null;
  let text = "";
  for (const line of lines(fields, 0)) {
    text += text ? `\n${line}` : line;
    if (text.length > length) return `${text.slice(0, length)}…`;
  }
  return text;
}
