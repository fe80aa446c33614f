// Turns decoded protobuf messages into the objects that client.d.ts describes.
//
// The result is that of protobufjs's `toObject`, with defaults, names for enums, and BigInt for
// 64-bit integers. That function first creates every default, and then overwrites it. Here each type
// gets a function that returns one object literal, which is several times as fast.

import protobuf from 'protobufjs';

const NO_BYTES = Object.freeze(Buffer.alloc(0));
const converters = new Map();
const bits = new DataView(new ArrayBuffer(8));

/** Returns a function that converts a message of this type. */
export function converterOf(type) {
  return converters.getOrInsertComputed(type, compile);
}

// For a KeyValue, the source is `return {key: convert[0](message.key), ...}`.
function compile(type) {
  const fields = type.fieldsArray.map(field => field.resolve());
  const always = [], ifPresent = [];
  for (const [index, { name, partOf }] of fields.entries()) {
    const value = `convert[${index}](message.${name})`;
    if (partOf) ifPresent.push(`if (Object.hasOwn(message, '${name}')) object.${name} = ${value};`);
    else always.push(`${name}: ${value}`);
  }
  const source = `const object = {${always.join(', ')}}; ${ifPresent.join(' ')} return object;`;
  return new Function('convert', `return message => { ${source} };`)(fields.map(fieldConverter));
}

function fieldConverter(field) {
  const convert = valueConverter(field);
  return field.repeated ? values => values.map(convert) : convert;
}

function valueConverter({ type, resolvedType, long }) {
  if (resolvedType instanceof protobuf.Type) {
    let convert; // A transaction can contain another, so this has to wait for its first use.
    return message => message && (convert ??= converterOf(resolvedType))(message);
  }
  if (resolvedType) return number => resolvedType.valuesById[number] ?? number;
  if (long) return toBigInt;
  // The default of bytes is an Array, and not a Buffer.
  return type === 'bytes' ? bytes => (bytes.length > 0 ? bytes : NO_BYTES) : value => value;
}

function toBigInt({ low, high, unsigned }) {
  bits.setInt32(0, high);
  bits.setInt32(4, low);
  return unsigned ? bits.getBigUint64(0) : bits.getBigInt64(0);
}
