// CodeMirror as a viewer, an editor and a diff.
//
// Each one lives in a shadow root. There CodeMirror adopts style sheets instead of adding <style>
// elements, which the content security policy forbids.
import {
  EditorState, EditorView, HighlightStyle, MergeView, defaultKeymap, deleteCharBackwardStrict,
  highlightSpecialChars, history, historyKeymap, html, insertNewline, jsonLanguage, keymap,
  lineNumbers, syntaxHighlighting, tags, useLayoutEffect, useMemo, useRef, useState, yamlLanguage,
} from "./vendor/libraries.js";
import { withChanges } from "./line_endings.js";
import { Alert, Button } from "./parts.js";
import { Type, maybeTypeNote } from "./types.js";
import {
  FORMATS, HEX_LINE_BYTES, formatToShow, guessFormat, toReadable, toText,
} from "./values.js";

const COLORS = syntaxHighlighting(HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--code-name)" },
  { tag: tags.string, color: "var(--code-string)" },
  { tag: [tags.number, tags.bool, tags.null, tags.keyword], color: "var(--code-literal)" },
  { tag: [tags.comment, tags.meta], color: "var(--bs-secondary-color)" },
]));
const MUTED = { background: "var(--bs-tertiary-bg)", color: "var(--bs-secondary-color)" };
const THEME = EditorView.theme({
  "&": { height: "var(--editor-height)", maxHeight: "var(--editor-height-max)" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: "var(--bs-font-monospace)", fontSize: "13px", lineHeight: "1.6" },
  ".cm-content": { caretColor: "var(--bs-body-color)" },
  ".cm-gutters": { ...MUTED, border: 0 },
  ".cm-lineNumbers .cm-gutterElement": { padding: "0 8px 0 12px" },
  ".cm-collapsedLines": MUTED,
  ".cm-collapsedLines:before, .cm-collapsedLines:after": { content: "none" },    // a rare glyph
  "&.cm-merge-a .cm-changedLine": { backgroundColor: "#f8514920" },
  "&.cm-merge-b .cm-changedLine": { backgroundColor: "#2ea04320" },
  "&.cm-merge-a .cm-changedText": { background: "#f8514950" },
  "&.cm-merge-b .cm-changedText": { background: "#2ea04350" },
});
const offset = (line) => ((line - 1) * HEX_LINE_BYTES).toString(16).padStart(6, "0");

// By default, these keys would also add or remove spaces around the cursor.
const PLAIN_KEYS = keymap.of([
  { key: "Enter", run: insertNewline, shift: insertNewline },
  { key: "Backspace", run: deleteCharBackwardStrict, shift: deleteCharBackwardStrict },
]);
const BOM = "\ufeff";
// A BOM is only one at the very start, so the cursor stays behind it.
const CURSOR_AFTER_BOM = EditorState.transactionFilter.of((transaction) => (
  transaction.newSelection.main.to === 0 && transaction.newDoc.sliceString(0, 1) === BOM
    ? [transaction, { selection: { anchor: 1 }, sequential: true }] : transaction));
// With only \n between the lines, a carriage return is a visible character.
const READ_ONLY = [EditorState.readOnly.of(true), EditorState.lineSeparator.of("\n")];

function extensions(format, label) {
  return [
    THEME, COLORS, highlightSpecialChars(), history(), EditorView.lineWrapping,
    keymap.of([...defaultKeymap.filter(({ key }) => key !== "Mod-Enter"), ...historyKeymap]),
    lineNumbers(format === "hex" ? { formatNumber: offset } : {}),
    { json: jsonLanguage, yaml: yamlLanguage, kubernetes: yamlLanguage }[format] ?? [],
    EditorView.contentAttributes.of({ "aria-label": label }),
  ];
}

// Calls `create` with a shadow root, and again whenever `inputs` change.
function useShadowView(create, inputs) {
  const host = useRef(null);
  const view = useRef(null);
  useLayoutEffect(() => {
    const root = host.current.shadowRoot ?? host.current.attachShadow({ mode: "open" });
    view.current = create({ root, parent: root });
    return () => view.current.destroy();
  }, inputs);
  return [host, view];
}

export function Code({ text, format }) {
  const [host, view] = useShadowView((place) => new EditorView({
    ...place, doc: text, extensions: [extensions(format, "Value"), READ_ONLY],
  }), [format]);
  useLayoutEffect(() => {
    const { doc } = view.current.state;
    const { scrollTop } = view.current.scrollDOM;
    if (String(doc) === text) return;
    view.current.dispatch({ changes: { from: 0, to: doc.length, insert: text } });
    view.current.scrollDOM.scrollTop = scrollTop;
  }, [text]);
  return html`<div ref=${host} class="code" />`;
}

// Edits `text`, which is read again only for another format. The ref `editor` gets two functions:
// `read()` returns the edited text, and `replace(convert)` converts it in one undoable step.
export function Editor({ text, format, focus, editor, onChange }) {
  const [host, view] = useShadowView((place) => {
    let changes;
    const onUpdate = EditorView.updateListener.of((update) => {
      changes = changes.compose(update.changes);
      if (update.docChanged) onChange();
    });
    const view = new EditorView({
      ...place, doc: text, selection: { anchor: text.startsWith(BOM) ? 1 : 0 },
      extensions: [PLAIN_KEYS, extensions(format, "Value"), CURSOR_AFTER_BOM, onUpdate],
    });
    changes = view.state.changes();
    editor.current = {
      read: () => withChanges(text, changes),
      replace(convert) {
        const { doc } = view.state;
        view.dispatch({ changes: { from: 0, to: doc.length, insert: convert(String(doc)) } });
        view.focus();
      },
    };
    return view;
  }, [format]);
  useLayoutEffect(() => {
    if (focus) view.current.focus();
  }, []);
  return html`<div ref=${host} class="code editing" />`;
}

// Equal lines are collapsed, but the first change may still be far down in a line that wraps.
function scrollToFirstChange({ chunks: [chunk], a, b }) {
  if (!chunk) return;
  const [change] = chunk.changes;
  for (const [side, start] of [[a, chunk.fromA + change.fromA], [b, chunk.fromB + change.fromB]]) {
    const position = Math.min(start, side.state.doc.length);
    side.dispatch({ effects: EditorView.scrollIntoView(position, { y: "center" }) });
  }
}

// Two versions of a key side by side. Each is a {value, type, metadata}, or null if the key does
// not exist. With `scrolls`, it opens at the first change.
export function Diff({ path, before, after, titles, scrolls }) {
  const [wantsExact, setWantsExact] = useState(false);
  const values = [before?.value ?? "", after?.value ?? ""];
  const typeNote = maybeTypeNote(before, after);
  const { format, texts, canSwitch } = useMemo(() => {
    const show = (format, convert) => (
      { format, texts: values.map((value) => convert(value, format)) });
    const readable = show(formatToShow(path, ...values), toReadable);
    const exact = () => show(guessFormat(path, ...values), toText);
    // Formatting must not hide the only difference.
    if (readable.texts[0] === readable.texts[1] && values[0] !== values[1]) return exact();
    const canSwitch = readable.format === "kubernetes" || (readable.format === "json"
      && exact().texts.some((text, side) => text !== readable.texts[side]));
    return { ...(wantsExact ? exact() : readable), canSwitch };
  }, [...values, wantsExact]);
  const [host] = useShadowView((place) => {
    const [a, b] = texts.map((doc, side) => (
      { doc, extensions: [extensions(format, titles[side]), READ_ONLY] }));
    const view = new MergeView({
      ...place, a, b, collapseUnchanged: {}, diffConfig: { scanLimit: 5000, timeout: 500 },
    });
    if (scrolls) scrollToFirstChange(view);
    return view;
  }, [format, ...texts]);
  return html`
    ${typeNote && html`<${Alert}>${typeNote}<//>`}
    <div class="diff">
      <div class="diff-titles">${[before, after].map((key, side) => html`
        <span>${titles[side]}${key ? html`${" "}<${Type} type=${key.type} />`
          : html`<em>: no such key</em>`}</span>`)}</div>
      <div ref=${host} class="diff-sides" />
      ${canSwitch && html`
        <label class="diff-switch">
          <input class="form-check-input" type="checkbox" checked=${!wantsExact}
                 onChange=${() => setWantsExact(!wantsExact)} />
          ${" "}Formatted for reading</label>`}
    </div>`;
}

export const Formats = ({ format, formats = FORMATS, onlyHex, onPick }) => html`
  <div class="btn-group" role="group" aria-label="Format">
    ${Object.entries(formats).map(([name, title]) => html`
      <${Button} aria-pressed=${name === format} disabled=${onlyHex && name !== "hex"}
                 onClick=${() => onPick(name)}>${title}<//>`)}
  </div>`;
