// Shows an object of Kubernetes as indented text. The API server stores "k8s\0" and this message:
//
//     1: type { 1: apiVersion, 2: kind }      2: the object { 1: metadata { 1: name, ... }, ... }
//
// There is no schema, so fields have numbers. Only the metadata, which all kinds share, has names.
// Whether bytes are a text or a message is a guess. What is neither is shown as hex.
import { indented } from "./json.js";

const MAGIC = [0x6b, 0x38, 0x73, 0];
const DEPTH_MAX = 32;
const VARINT = 0;
const BYTES = 2;
const FIXED_BYTES = { 1: 8, 5: 4 };
const TAB = 9;
const LINE_FEED = 10;
const CARRIAGE_RETURN = 13;
const SPACE = 32;
const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
// For each field: its name, and the names of its own fields.
const TIME = { 1: ["seconds"], 2: ["nanos"] };
const PAIR = { 1: ["key"], 2: ["value"] };
const MANAGED_FIELDS = 17;
const METADATA = {
  1: ["name"], 2: ["generateName"], 3: ["namespace"], 4: ["selfLink"], 5: ["uid"],
  6: ["resourceVersion"], 7: ["generation"], 8: ["creationTimestamp", TIME],
  9: ["deletionTimestamp", TIME], 10: ["deletionGracePeriodSeconds"], 11: ["labels", PAIR],
  12: ["annotations", PAIR], 13: ["ownerReferences"], 14: ["finalizers"],
  [MANAGED_FIELDS]: ["metadata.managedFields"],
};

// Returns the fields of a message as [number, bytes or BigInt], or null if it is not a message.
// With `count`, it reads only the first ones.
function maybeFields(bytes, { count = Infinity } = {}) {
  const fields = [];
  let at = 0;
  function varint() {
    for (let value = 0n, shift = 0n; at < bytes.length && shift < 70n; shift += 7n) {
      value |= BigInt(bytes[at] & 0x7f) << shift;
      if (bytes[at++] < 0x80) return value >> 64n ? null : value;
    }
    return null;
  }
  while (at < bytes.length && fields.length < count) {
    const tag = Number(varint());
    const number = Math.floor(tag / 8);
    const type = tag % 8;
    const value = type === VARINT || type === BYTES ? varint() : FIXED_BYTES[type] ?? null;
    if (number < 1 || number >= 2 ** 29 || value === null) return null;
    if (type === VARINT) {
      fields.push([number, value]);
    } else {
      const length = Number(value);
      if (length > bytes.length - at) return null;
      fields.push([number, bytes.subarray(at, at + length)]);
      at += length;
    }
  }
  return fields;
}

// Returns the bytes of a field. They are empty if there is no such field.
const bytesIn = (fields, number) => (
  fields?.find(([at, value]) => at === number && value.subarray)?.[1] ?? new Uint8Array());

const isControl = (byte) => (
  byte < SPACE && byte !== TAB && byte !== LINE_FEED && byte !== CARRIAGE_RETURN);

function maybeText(bytes) {
  if (bytes.some(isControl)) return null;
  try {
    return UTF8.decode(bytes);
  } catch {
    return null;
  }
}

// Returns [apiVersion, kind], or null if the bytes do not start like an object.
function maybeType(bytes) {
  if (!MAGIC.every((byte, at) => bytes[at] === byte)) return null;
  const envelope = maybeFields(bytes.subarray(MAGIC.length), { count: 1 });
  const fields = maybeFields(bytesIn(envelope, 1));
  const type = [1, 2].map((number) => maybeText(bytesIn(fields, number)));
  return type[1] ? type : null;
}

export const kubernetesKind = (bytes) => maybeType(bytes)?.[1] ?? null;

// The bytes must have a `kubernetesKind`.
export function kubernetesText(bytes) {
  const [apiVersion, kind] = maybeType(bytes);
  const lines = [];
  const rest = bytes.subarray(MAGIC.length);
  const envelope = maybeFields(rest);
  const object = maybeFields(bytesIn(envelope, 2));
  const metadata = maybeFields(bytesIn(object, 1));
  const [name, namespace] = [1, 3].map((number) => maybeText(bytesIn(metadata, number)));
  for (const [title, text] of Object.entries({ kind, apiVersion, name, namespace })) {
    if (text) lines.push(`${title}: ${text}`);
  }
  lines.push("");
  if (!object?.length) {
    addBytes(lines, "unreadable", envelope ? bytesIn(envelope, 2) : rest, {}, 0);
  } else if (name) {
    // The long managedFields change with every edit. At the end, they don't hide the edit itself.
    const isManaged = ([number]) => number === MANAGED_FIELDS;
    const own = bytesIn(object, 1);
    lines.push("metadata:");
    addFields(lines, metadata.filter((field) => !isManaged(field)), METADATA, 1);
    addFields(lines, object.filter(([, value]) => value !== own), {}, 0);
    addFields(lines, metadata.filter(isManaged), METADATA, 0);
  } else {
    addFields(lines, object, {}, 0);
  }
  return lines.join("\n");
}

function addFields(lines, fields, names, depth) {
  for (const [number, value] of fields) {
    const [title = number, inner = {}] = names[number] ?? [];
    if (value.subarray) addBytes(lines, title, value, inner, depth);
    else lines.push(`${"  ".repeat(depth)}${title}: ${BigInt.asIntN(64, value)}`);
  }
}

function addBytes(lines, title, bytes, names, depth) {
  const indent = "  ".repeat(depth);
  const text = maybeText(bytes);
  // Many texts are also valid messages. But a message starts with the tag of field 1, a line feed.
  const mayBeMessage = depth < DEPTH_MAX && (text === null || bytes[0] === LINE_FEED);
  const fields = mayBeMessage && maybeFields(bytes);
  if (fields) {
    lines.push(`${indent}${title}:`);
    return addFields(lines, fields, names, depth + 1);
  }
  const parts = text === null ? hexLines(bytes) : indented(text).split("\n");
  if (text !== null && parts.length === 1) {
    return lines.push(`${indent}${title}: ${JSON.stringify(text)}`);
  }
  lines.push(`${indent}${title}: |${text === null ? " # hex" : ""}`);
  for (const part of parts) lines.push(`${indent}  ${part}`);
}

function hexLines(bytes) {
  const pairs = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0"));
  return pairs.join(" ").match(/\w\w( \w\w){0,15}/g);
}
