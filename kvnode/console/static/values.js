// Converts between a value, which is base64 as the server sends it, and the text of an editor.
// Text that is converted back gives the same bytes, including a BOM and carriage returns.
import { indented, isJson } from "./json.js";
import { kubernetesKind, kubernetesText } from "./kubernetes.js";

export const FORMATS = { json: "JSON", yaml: "YAML", text: "Text", hex: "Hex" };
// One more format, "kubernetes", can be shown but not edited.
export const HEX_LINE_BYTES = 16;
const ARGUMENTS_MAX = 4096;     // in one call; browsers limit their number
const KIND_CHARACTERS = 400;    // this much base64 holds the kind of a Kubernetes object
// It leaves out the [section] of an INI file, and the {{name}} of a template.
const STARTS_LIKE_JSON = /^\s*({\s*(["'}]|\w+\s*:|$)|\[\s*(["'{\]]|[\d.-]+\s*,|$))/;

export function bytesOf(value) {
  const binary = atob(value);
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

function valueOf(bytes) {
  let binary = "";
  for (let at = 0; at < bytes.length; at += ARGUMENTS_MAX) {
    binary += String.fromCharCode(...bytes.subarray(at, at + ARGUMENTS_MAX));
  }
  return btoa(binary);
}

// Returns null if the value is not UTF-8. With `cut`, it may end inside a character.
export function maybeText(value, { cut = false } = {}) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true })
      .decode(bytesOf(value), { stream: cut });
  } catch {
    return null;
  }
}

export const isBinary = (text) => text === null || /[\0-\x08\x0e-\x1a]/.test(text);

// Returns the kind of a Kubernetes object in protobuf, or null. The value may be cut short.
export const maybeKind = (value) => kubernetesKind(bytesOf(value.slice(0, KIND_CHARACTERS)));

// The first value that is not empty decides, unless another one is binary.
export function guessFormat(path, ...values) {
  const texts = values.map((value) => maybeText(value ?? ""));
  const text = texts.find(Boolean) ?? "";
  if (texts.some(isBinary)) return "hex";
  if (/\.json$/i.test(path) || (/^\s*[[{]/.test(text) && isJson(text))) return "json";
  if (/\.ya?ml$/i.test(path)) return "yaml";
  if (STARTS_LIKE_JSON.test(text)) return "json";
  return /^(---|[\w.-]+:)(\s|$)/m.test(text) ? "yaml" : "text";
}

// Returns "json" or "yaml" if an edited value is meant to have that format, or else null.
export function formatToCheck(path, chosen, stored, value) {
  return [chosen, guessFormat(path, stored), guessFormat(path, value)]
    .find((format) => format === "json" || format === "yaml") ?? null;
}

// Like `guessFormat`, for values that are only shown.
export function formatToShow(path, ...values) {
  const present = values.filter(Boolean);
  return present.length && present.every(maybeKind) ? "kubernetes" : guessFormat(path, ...values);
}

// Returns a text for reading, which can't be converted back.
export function toReadable(value, format) {
  if (format === "kubernetes") return value && kubernetesText(bytesOf(value));
  return format === "json" ? indented(maybeText(value)) : toText(value, format);
}

// Hex has a column of letters, unless it is `editable`. Only then can it be converted back.
export function toText(value, format, { editable = false } = {}) {
  if (format !== "hex") return maybeText(value);
  const bytes = bytesOf(value);
  const lines = [];
  const digits = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0") + " ");
  for (let at = 0; at < bytes.length; at += HEX_LINE_BYTES) {
    let hex = "";
    let letters = "";
    for (const byte of bytes.subarray(at, at + HEX_LINE_BYTES)) {
      hex += digits[byte];
      letters += byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".";
    }
    lines.push(editable ? hex : `${hex.padEnd(3 * HEX_LINE_BYTES)}| ${letters}`);
  }
  return lines.join("\n");
}

// Errors: the text is not valid hex.
export function fromText(text, format) {
  if (format !== "hex") return valueOf(new TextEncoder().encode(text));
  const pairs = text.match(/\S\S?/g) ?? [];
  if (!pairs.every((pair) => /[\da-f]{2}/i.test(pair))) {
    throw new Error("Hex needs two digits from 0-9 and a-f for each byte.");
  }
  return valueOf(Uint8Array.from(pairs, (pair) => parseInt(pair, 16)));
}
