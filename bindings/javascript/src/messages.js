// The kinds of requests, and their protobuf messages.

import { readFileSync } from 'node:fs';
import protobuf from 'protobufjs';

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

// protobufjs would read a string in a bytes field as base64, and silently drop a misspelled name or
// a value of the wrong type. The request would then do something else than the caller meant.
function checked(type, message) {
  return Object.fromEntries(Object.entries(message).map(([name, value]) => {
    const field = type.fields[name]?.resolve();
    if (!field) throw new TypeError(`${type.name} has no field ${name}`);
    const check = one => {
      if (field.resolvedType instanceof protobuf.Type) return checked(field.resolvedType, one);
      if (field.resolvedType && !(one in field.resolvedType.values)) {
        throw new TypeError(`${name} must be one of ${Object.keys(field.resolvedType.values)}`);
      }
      if (field.long) return BigInt(one);
      return field.type === 'bytes' ? Buffer.from(one) : one;
    };
    return [name, field.repeated ? value.map(check) : check(value)];
  }));
}

export function encode(name, message) {
  const type = schemas.lookupType(name);
  return type.encode(type.fromObject(checked(type, message))).finish();
}

export function decode(name, bytes) {
  const type = schemas.lookupType(name);
  // 64-bit integers become BigInt, because a Number would round the session ID.
  return type.toObject(type.decode(bytes), { longs: BigInt, enums: String, defaults: true });
}

/** Returns the `range_end` that selects every key with the prefix. */
export function prefixEnd(prefix) {
  const end = Buffer.from(prefix);
  const last = end.findLastIndex(byte => byte < 0xff);
  if (last < 0) return Buffer.from([0]);
  end[last] += 1;
  return end.subarray(0, last + 1);
}
