// Converts between a value, which is base64 as the server sends it, and the text of an editor.
// Text that is converted back gives the same bytes, including a BOM and carriage returns.

export const FORMATS = { json: "JSON", yaml: "YAML", text: "Text", hex: "Hex" };
export const HEX_LINE_BYTES = 16;

export function bytesOf(value) {
  const binary = atob(value), bytes = new Uint8Array(binary.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

function valueOf(bytes) {
  let binary = "";
  for (let at = 0; at < bytes.length; at += 4096) {
    binary += String.fromCharCode(...bytes.subarray(at, at + 4096));
  }
  return btoa(binary);
}

// Returns null if the value is not UTF-8. With `cut`, it may end inside a character.
export function maybeText(value, cut = false) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true })
      .decode(bytesOf(value), { stream: cut });
  } catch {
    return null;
  }
}

export const isBinary = (text) => text === null || /[\0-\x08\x0e-\x1a]/.test(text);

// Returns why a text is not JSON, or "".
export function jsonFault(text) {
  try {
    JSON.parse(text);
    return "";
  } catch (error) {
    return error.message;
  }
}

export function guessFormat(path, ...values) {
  const texts = values.map((value) => maybeText(value ?? "")), text = texts.find(Boolean) ?? "";
  if (texts.some(isBinary)) return "hex";
  if (path.endsWith(".json") || (/^\s*[[{]/.test(text) && !jsonFault(text))) return "json";
  return /\.ya?ml$/.test(path) || /^(---|[\w.-]+:)(\s|$)/m.test(text) ? "yaml" : "text";
}

export function toText(value, format) {
  if (format !== "hex") return maybeText(value);
  const bytes = bytesOf(value), lines = [];
  const digits = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0") + " ");
  for (let at = 0; at < bytes.length; at += HEX_LINE_BYTES) {
    let hex = "", letters = "";
    for (const byte of bytes.subarray(at, at + HEX_LINE_BYTES)) {
      hex += digits[byte];
      letters += byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".";
    }
    lines.push(`${hex.padEnd(3 * HEX_LINE_BYTES)}| ${letters}`);
  }
  return lines.join("\n");
}

// Errors: the text is not valid hex. Whatever follows a | on its line is ignored.
export function fromText(text, format) {
  if (format !== "hex") return valueOf(new TextEncoder().encode(text));
  const digits = text.replace(/\|.*|\s/g, "");
  if (digits.length % 2 || /[^\da-f]/i.test(digits)) {
    throw new Error("Hex needs two digits from 0-9 and a-f for each byte.");
  }
  return valueOf(Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16)));
}

// Indents JSON that is on one line. JSON.stringify would round large numbers.
export function indented(text) {
  if (text.trim().includes("\n") || jsonFault(text)) return text;
  let depth = 0;
  const line = (change) => "\n" + "  ".repeat(Math.min((depth += change), 40));
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\[\s*]|{\s*}|[[\]{},:]|\s+/g, (token) => {
    if (token === "[" || token === "{") return token + line(1);
    if (token === "]" || token === "}") return line(-1) + token;
    return token === "," ? token + line(0) : token === ":" ? ": " : token.trim();
  });
}
