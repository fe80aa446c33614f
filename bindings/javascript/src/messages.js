// The kinds of requests, and their protobuf messages.

import { readFileSync } from 'node:fs';
import protobuf from 'protobufjs';
import { asBytes, asInteger, asString, keysOf, wrongType } from './arguments.js';
import { converterOf } from './plain_objects.js';

const kind = (number, name, traits) => (
  { number, request: `${name}Request`, response: `${name}Response`, ...traits });

export const KINDS = {
  PUT: kind(1, 'Put', { write: true }),
  RANGE: kind(2, 'Range'),
  DELETE_RANGE: kind(3, 'DeleteRange', { write: true }),
  TXN: kind(4, 'Txn', { write: true }),
  COMPACT: kind(5, 'Compaction', { write: true }),
  PUT_BATCH: { number: 6, request: 'PutBatch', response: 'BatchResponse', write: true },
  PUBLISH: { number: 7, request: 'PublishRequest', response: 'BatchResponse', write: true },
  SESSION_CLOSE: { number: 17, request: 'SessionClose' },
  LEASE_GRANT: kind(19, 'LeaseGrant', { write: true }),
  LEASE_REVOKE: kind(20, 'LeaseRevoke', { write: true }),
  LEASE_KEEP_ALIVE: kind(34, 'LeaseKeepAlive'),
};
export const WATCH = kind(61, 'Watch', { stream: true });

const schemas = protobuf.Root.fromJSON(
  JSON.parse(readFileSync(new URL('schemas.json', import.meta.url))));
const types = new Map(); // By name, because a lookup searches all packages.
const typeOf = name => types.getOrInsertComputed(name, () => schemas.lookupType(name));
const fieldNames = new Map();

// The field of a Compare that each target reads.
const OPERANDS = {
  VERSION: 'version', CREATE: 'create_revision', MOD: 'mod_revision', VALUE: 'value', LEASE: 'lease',
};

// The server takes a missing target for VERSION, and a missing operand for 0 or an empty value.
function checkCompare(compare) {
  const { target } = compare;
  if (!Object.hasOwn(OPERANDS, target)) {
    throw wrongType("a compare's target", `one of ${Object.keys(OPERANDS).join(', ')}`, target);
  }
  if (!Object.hasOwn(compare, OPERANDS[target])) {
    throw new TypeError(`a compare with the target ${target} needs the field ${OPERANDS[target]}`);
  }
}

function checked(type, message, name = type.name) {
  const known = fieldNames.getOrInsertComputed(type, () => Object.keys(type.fields));
  const keys = keysOf(name, message, known);
  if (type.name === 'Compare') checkCompare({ ...message });
  for (const { oneof } of type.oneofsArray) {
    if (oneof.filter(one => Object.hasOwn(message, one)).length > 1) {
      throw new TypeError(`${name} may have only one of ${oneof.join(', ')}`);
    }
  }
  const fields = {};
  for (const key of keys) fields[key] = checkedField(type.fields[key].resolve(), message[key]);
  return type.name === 'RangeRequest' ? withSortOrder(fields) : fields;
}

// Without an order, the server applies the limit before it sorts.
function withSortOrder(range) {
  const { sort_target = 'KEY', sort_order = 'NONE' } = range;
  return sort_target !== 'KEY' && sort_order === 'NONE' ? { ...range, sort_order: 'ASCEND' } : range;
}

function checkedField(field, value) {
  if (!field.repeated) return checkedValue(field, value);
  if (!Array.isArray(value)) throw wrongType(field.name, 'an array', value);
  return Array.from(value, one => checkedValue(field, one));
}

function checkedValue({ name, type, resolvedType, long }, value) {
  if (resolvedType instanceof protobuf.Type) return checked(resolvedType, value, name);
  if (resolvedType) {
    const names = Object.keys(resolvedType.values);
    if (!names.includes(value)) throw wrongType(name, `one of ${names.join(', ')}`, value);
    return value;
  }
  if (type === 'bytes') return asBytes(name, value); // protobufjs would read a string as base64.
  if (type === 'string') return asString(name, value);
  if (type !== 'bool') return (long ? BigInt : Number)(asInteger(name, value, type));
  if (typeof value !== 'boolean') throw wrongType(name, 'true or false', value);
  return value;
}

/** Whether a TxnRequest has no puts and deletes. It is then a read, and needs no session. */
export function isReadOnly({ success = [], failure = [] }) {
  return [...success, ...failure].every(
    op => op.request_range || (op.request_txn && isReadOnly(op.request_txn)));
}

/** Errors: TypeError or RangeError, unless `message` has exactly the types of the schema. */
export function encode(name, message) {
  const type = typeOf(name);
  return type.encode(type.fromObject(checked(type, message))).finish();
}

export function decode(name, bytes) {
  const type = typeOf(name);
  const message = converterOf(type)(type.decode(bytes));
  shareStamps(message);
  return message;
}

// Only the first key of a revision arrives with its stamp. This gives it to the others.
function shareStamps({ kvs, events = [], responses = [] }) {
  let stamps; // Most responses have none.
  for (const kv of kvs ?? events.flatMap(event => [event.kv, event.prev_kv])) {
    if (kv?.stamp) (stamps ??= new Map()).set(kv.mod_revision, kv.stamp);
    else if (kv) kv.stamp = stamps?.get(kv.mod_revision) ?? null;
  }
  for (const one of responses) shareStamps(one.response_range ?? one.response_txn ?? {});
}

export function prefixEnd(prefix) {
  const end = Buffer.from(asBytes('prefix', prefix));
  const last = end.findLastIndex(byte => byte < 0xff);
  if (last < 0) return Buffer.from([0]);
  end[last] += 1;
  return end.subarray(0, last + 1);
}

export function prefixRange(prefix) {
  const key = asBytes('prefix', prefix).length > 0 ? prefix : '\0'; // A request needs a key.
  return { key, range_end: prefixEnd(prefix) };
}
