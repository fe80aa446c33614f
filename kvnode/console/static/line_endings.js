// An editor shows every line ending as \n, whether it is \n, \r\n or \r. A value keeps its own.

const ENDING = /\r\n?|\n/g;

// Returns `text` with an editor's `changes`, a ChangeSet of CodeMirror. New line endings repeat
// those that they replace, so that an undo restores them. Further ones repeat that of their line.
export function withChanges(text, changes) {
  const lines = text.split(ENDING);
  const endings = text.match(ENDING) ?? ["\n"];
  let line = 0;
  let lineStart = 0;      // in the editor
  let extra = 0;          // how much longer the endings before `line` are in `text`
  // Converts a position in the editor to one in `text`. The positions must ascend.
  function advanceTo(position) {
    while (position > lineStart + lines[line].length) {
      lineStart += lines[line].length + 1;
      extra += endings[line].length - 1;
      line += 1;
    }
    return position + extra;
  }
  let result = "";
  let copied = 0;
  changes.iterChanges((from, to, newFrom, newTo, inserted) => {
    result += text.slice(copied, advanceTo(from));
    let next = line;
    copied = advanceTo(to);
    const last = Math.min(line, endings.length - 1);
    result += String(inserted).replaceAll("\n", () => endings[Math.min(next++, last)]);
  });
  return result + text.slice(copied);
}
