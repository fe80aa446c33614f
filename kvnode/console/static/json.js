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

// Joins the tokens with `gap(before, after)`.
const join = (text, gap) => text.match(TOKEN)
  .map((token, at, tokens) => (at ? gap(tokens[at - 1], token) + token : token)).join("");

// Indents JSON that is on one line. Any other text stays as it is.
export function indented(text) {
  if (text.trim().includes("\n") || !/^\s*[[{]/.test(text) || !isJson(text)) return text;
  let depth = 0;
  return join(text, (before, after) => {
    if (opens(before) && closes(after)) return "";
    if (opens(before)) depth += 1;
    if (closes(after)) depth -= 1;
    const breaks = opens(before) || closes(after) || before === ",";
    if (breaks && depth < DEPTH_MAX) return "\n" + "  ".repeat(depth);
    return before === ":" ? " " : "";
  });
}

// Names the place of a gap, such as "after ," or "before }".
function placeOf(before, after) {
  if (opens(before) && closes(after)) return "empty";
  return opens(before) || before === "," || before === ":" ? `after ${before}` : `before ${after}`;
}

// Puts `text` on one line. Each gap is as the first one in the same place of `line`.
function respace(line, text) {
  const gaps = new Map();
  let before;
  let end;
  for (const { 0: token, index } of line.matchAll(TOKEN)) {
    const place = before && placeOf(before, token);
    if (place && !gaps.has(place)) gaps.set(place, line.slice(end, index));
    before = token;
    end = index + token.length;
  }
  const usual = gaps.get("after :") ?? gaps.get("after ,") ?? "";
  const gap = (before, after) => (
    gaps.get(placeOf(before, after)) ?? (before === "," || before === ":" ? usual : ""));
  return line.slice(0, line.search(/\S/)) + join(text, gap) + line.slice(end);
}

// Undoes `indented(line)` after an edit. A text that is not JSON stays as it is.
export function spacedLike(line, text) {
  if (text === indented(line)) return line;
  return isJson(text) ? respace(line, text) : text;
}

// Whether `spacedLike` keeps the spacing of the parts that were not edited.
export const isEvenlySpaced = (line) => respace(line, line) === line;
