// Changes the space between the tokens of JSON, and nothing else. Parsing and printing it would
// round large numbers, drop a name that is given twice, and change escapes.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^\s[\]{},:"]+/g;
const DEPTH_MAX = 40;       // deeper parts stay on their line
const opens = (token) => token === "[" || token === "{";
const closes = (token) => token === "]" || token === "}";

export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// Indents JSON that is on one line. Any other text stays as it is.
export function indented(text) {
  if (text.trim().includes("\n") || !/^\s*[[{]/.test(text) || !isJson(text)) return text;
  let depth = 0;
  function gap(before, after) {
    if (opens(before) && closes(after)) return "";
    if (opens(before)) depth += 1;
    if (closes(after)) depth -= 1;
    const breaks = opens(before) || closes(after) || before === ",";
    if (breaks && depth < DEPTH_MAX) return "\n" + "  ".repeat(depth);
    return before === ":" ? " " : "";
  }
  return text.match(TOKEN)
    .map((token, at, tokens) => (at ? gap(tokens[at - 1], token) + token : token)).join("");
}
