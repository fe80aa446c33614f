// Checks what a caller passes. JavaScript and protobufjs would convert or drop a wrong value in
// silence, and the request would then do something else than the caller meant.

import { inspect } from 'node:util';

export const TIMER_MS_MAX = 2 ** 31 - 1;

export function wrongType(name, wanted, value) {
  const shown = inspect(value, { depth: 0, maxArrayLength: 3, maxStringLength: 40 });
  return new TypeError(`${name} must be ${wanted}, not ${shown}`);
}

export function asBytes(name, value) {
  if (value instanceof Uint8Array) return value;
  return Buffer.from(asString(name, value, 'a string or a Buffer'));
}

export function asString(name, value, wanted = 'a string') {
  if (typeof value !== 'string') throw wrongType(name, wanted, value);
  if (!value.isWellFormed()) throw wrongType(name, 'valid Unicode', value);
  return value;
}

/** `type` is a protobuf type such as 'uint32'. Returns a BigInt. */
export function asInteger(name, value, type) {
  if (typeof value !== 'bigint' && !Number.isSafeInteger(value)) {
    throw wrongType(name, 'a BigInt or a safe integer', value);
  }
  const wrap = type.startsWith('u') ? BigInt.asUintN : BigInt.asIntN;
  if (wrap(Number(type.slice(-2)), BigInt(value)) !== BigInt(value)) {
    throw new RangeError(`${name} must fit the type ${type}, and ${value} does not`);
  }
  return BigInt(value);
}

/** Returns the keys of an object literal, which must be among `known`. */
export function keysOf(name, value, known) {
  if (Object.prototype.toString.call(value) !== '[object Object]') {
    throw wrongType(name, 'an object', value);
  }
  const keys = Object.keys(value);
  const unknown = keys.find(key => !known.includes(key));
  if (unknown !== undefined) {
    throw new TypeError(`${name} has no field "${unknown}"; it has ${known.join(', ') || 'none'}`);
  }
  return keys;
}

/** Returns the options that are not undefined. */
export function asOptions(value, ...known) {
  const options = {};
  for (const key of keysOf('the options object', value, known)) {
    if (value[key] !== undefined) options[key] = value[key];
  }
  return options;
}

export function asTimeout(value) {
  if (typeof value !== 'number' || !(value > 0)) {
    throw wrongType('timeout', 'a positive number of milliseconds', value);
  }
  return Math.min(value, TIMER_MS_MAX);
}

/** Turns a Map, or a list of [key, value] pairs, into PutRequests. */
export function asPuts(pairs) {
  const wanted = 'a Map or a list of [key, value] pairs';
  if (typeof pairs !== 'object' || !pairs?.[Symbol.iterator]) throw wrongType('puts', wanted, pairs);
  return Array.from(pairs, pair => {
    if (!Array.isArray(pair) || pair.length !== 2) throw wrongType('a put', '[key, value]', pair);
    return { key: pair[0], value: pair[1] };
  });
}
