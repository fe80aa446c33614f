// A key: its value, its editor, and the review that comes before every write.
import { html, useEffect, useMemo, useRef, useState } from "./vendor/libraries.js";
import { post, session, useData, write } from "./api.js";
import { Code, Diff, Formats } from "./editor.js";
import { indented, isEvenlySpaced, spacedLike } from "./json.js";
import { Alert, Button, Dialog, Empty, Heading, Loaded, Stamp, download, size } from "./parts.js";
import { ancestors, folderOf, go, leaving, link } from "./routes.js";
import {
  FORMATS, bytesOf, formatToCheck, formatToShow, fromText, guessFormat, maybeKind, maybeText,
  toReadable, toText,
} from "./values.js";

export function Key({ path = "", format }) {
  const found = useData("key", { path });
  const stored = found.data?.key;
  const [deleting, setDeleting] = useState(null);
  const save = () => download(new Blob([bytesOf(stored.value)]), ancestors(path).at(-1).name);
  return html`
    <${Heading} kind="key" path=${path} tab="key">
      ${stored && html`<${Button} icon="Download" onClick=${save}>Download<//>`}
      ${stored && !session.read_only && html`
        <${Button} icon="Trash2" onClick=${() => setDeleting(stored)}>Delete<//>
        <${Button} icon="Pencil" kind="primary" href=${link("edit", { path })}>Edit<//>`}
    <//>
    <${Loaded} from=${found}>${() => (stored
      ? html`<${Value} stored=${stored} wanted=${format} />`
      : html`<${Empty} icon="FileText" title="This key does not exist">
          If it was deleted, its history may still have the value.<//>`)}<//>
    ${deleting && html`
      <${Review} path=${path} stored=${deleting} value=${null} onClose=${() => setDeleting(null)}
                 onDone=${() => go("folder", { path: folderOf(path) })} />`}`;
}

function Value({ stored, wanted }) {
  const { path, value } = stored;
  const { format, formats, onlyHex, text, bytes } = useMemo(() => {
    const formats = maybeKind(value) ? { kubernetes: "Kubernetes", hex: FORMATS.hex } : FORMATS;
    const onlyHex = formats === FORMATS && maybeText(value) === null;
    const format = !onlyHex && Object.hasOwn(formats, wanted) ? wanted : formatToShow(path, value);
    return { format, formats, onlyHex, bytes: atob(value).length, text: toReadable(value, format) };
  }, [value, wanted]);
  const facts = {
    Size: size(bytes), Version: stored.version, "Created at revision": stored.created,
    "Changed at revision": stored.modified, Time: stored.stamp?.time ?? "unknown",
    Author: stored.stamp?.author ?? "unknown", Message: stored.stamp?.message,
    Lease: stored.lease && html`
      <a href=${link("leases", { id: stored.lease })}>${stored.lease}</a>`,
  };
  return html`
    <div class="toolbar">
      <dl class="facts me-auto">${Object.entries(facts).map(([name, fact]) => fact && html`
        <div><dt>${name}</dt><dd class="name">${fact}</dd></div>`)}</dl>
      <${Formats} ...${{ format, formats, onlyHex }}
                  onPick=${(format) => go("key", { path, format })} />
    </div>
    <${Code} text=${text} format=${format} />`;
}

export function EditKey({ path = "" }) {
  const found = useData("key", { path }, { live: false });
  return html`
    <${Heading} kind="key" path=${path} />
    <${Loaded} from=${found}>${({ key }) => html`<${Form} path=${path} stored=${key} />`}<//>`;
}

export const NewKey = ({ path = "" }) => html`
  <h1 class="h4 mb-3">New key</h1>
  <${Form} path=${path} stored=${null} />`;

// Returns the editor's first text. `line` is the value's own text, if that is JSON on one line.
function toEditor(value, format) {
  const exact = toText(value, format);
  const text = format === "json" && exact ? indented(exact) : exact;
  if (text === null) throw new Error("This value is not UTF-8, so it can be edited only as hex.");
  return { format, text, line: text === exact ? null : exact };
}

// `stored` is the key as it was when editing began, or null for a new key.
function Form({ path: firstPath, stored }) {
  const [path, setPath] = useState(firstPath);
  const [{ format, text, line }, setShown] = useState(
    () => toEditor(stored?.value ?? "", guessFormat(path, stored?.value)));
  const [keepsLine, setKeepsLine] = useState(true);
  const joins = line !== null && keepsLine;
  const [review, setReview] = useState(null);
  const [error, setError] = useState(null);
  const edited = useRef(text);
  const name = useRef(null);
  useEffect(() => {
    name.current?.focus();
    return () => {
      leaving.unsaved = false;
    };
  }, []);

  // Calls `action` with the editor's value, and shows the error of either.
  async function withValue(action) {
    try {
      const typed = String(edited.current);
      await action(fromText(joins ? spacedLike(line, typed) : typed, format));
      setError(null);
    } catch (error) {
      setError(error);
    }
  }
  function pick(picked) {
    if (picked === format) return;
    withValue((value) => {
      const shown = toEditor(value, picked);
      edited.current = shown.text;
      setShown(shown);
    });
  }
  function submit(event) {
    event.preventDefault();
    withValue(async (value) => {
      const expected = formatToCheck(path, format, stored?.value, value);
      const checked = await post("check", { path, value, format: expected });
      setReview({ ...checked, value, expected, spacing: joins && spacingWarning(line, value) });
    });
  }
  function done() {
    leaving.unsaved = false;
    go("key", { path: review.path });
  }
  function onKeyDown({ key, ctrlKey, metaKey, currentTarget }) {
    if (key === "Enter" && (ctrlKey || metaKey)) currentTarget.requestSubmit();
  }
  return html`
    <form onSubmit=${submit} onKeyDown=${onKeyDown}>
      ${!stored && html`
        <label class="form-label" for="name">Key</label>
        <input id="name" ref=${name} class="form-control font-monospace" required autocomplete="off"
               value=${path} onInput=${(event) => setPath(event.target.value)} />
        <p class="form-text">
          A slash separates folders. Write any byte as \\xNN, and a backslash as \\\\.</p>`}
      <div class="toolbar"><span class="me-auto">Value</span>
        <${Formats} format=${format} onPick=${pick} /></div>
      <${Code} text=${text} format=${format} focus=${Boolean(stored)} onChange=${(doc) => {
        edited.current = doc;
        leaving.unsaved = true;
      }} />
      ${error && html`<${Alert} kind="danger">${error.message}<//>`}
      <div class="toolbar">
        <${Button} type="submit" kind="primary" title="Ctrl+Enter">Review and save<//>
        <${Button} href=${link(stored ? "key" : "folder", { path: firstPath })}>Cancel<//>
        ${line !== null && html`
          <label class="form-check mb-0 ms-2">
            <input class="form-check-input" type="checkbox" checked=${keepsLine}
                   onChange=${() => setKeepsLine(!keepsLine)} />Save it on one line, as it was
          </label>`}
      </div>
    </form>
    ${review && html`
      <${Review} path=${review.path} stored=${stored} value=${review.value} onDone=${done}
                 onClose=${() => setReview(null)}>
        <${ValueWarnings} ...${review} />
      <//>`}`;
}

const ValueWarnings = ({ problems, expected, spacing }) => html`
  ${problems.length > 0 && html`
    <${Alert}><strong>The new value is not valid ${FORMATS[expected]}.</strong>
      ${problems.map((problem) => html`<div>${problem}</div>`)}<//>`}
  ${spacing && html`<${Alert}>${spacing}<//>`}`;

// Returns a warning if a value that was one line of JSON does not keep its spacing.
function spacingWarning(line, value) {
  const text = maybeText(value);
  if (text.trim().includes("\n")) return "It is saved on several lines, as you see it.";
  return text !== line && !isEvenlySpaced(line)
    && "The spacing was uneven, and saving makes it even. To keep it, edit the value as Text.";
}

// Returns the title of a review, and the label of its button.
function reviewTexts({ conflict, deletes }) {
  if (conflict) {
    return ["Someone else has changed this key", deletes ? "Delete anyway" : "Replace with mine"];
  }
  return deletes ? ["Delete this key?", "Delete"] : ["Review the change", "Save"];
}

// Shows a write as a diff, and makes it only if the key is still as the diff shows it.
// `stored` is null if the key does not exist. `value` is null to delete it.
export function Review({ path, stored: firstStored, value, onDone, onClose, children }) {
  const [{ stored, conflict }, setState] = useState({ stored: firstStored });
  const before = stored?.value ?? null;
  const deletes = value === null;
  const message = useRef("");
  async function save() {
    const seen = stored?.modified ?? 0;
    const result = await write("save", { path, value, seen, message: message.current });
    if (result.done) onDone();
    else setState({ stored: result.key, conflict: true });
  }
  const [title, action] = reviewTexts({ conflict, deletes });
  // After a conflict it is a new dialog. So a second Enter can't overwrite anything.
  return html`
    <${Dialog} key=${conflict && (stored?.modified ?? 0)} wide title=${title} onConfirm=${save}
               onClose=${onClose} action=${before !== value && action} message=${message}
               kind=${conflict || deletes ? "danger" : "primary"}>
      ${conflict && html`
        <${Alert}>Nothing was written. Compare the store's version with yours.
          ${stored?.stamp && html`<${Stamp} stamp=${stored.stamp} />${stored.stamp.message}`}<//>`}
      ${before === value && html`<${Alert} kind="info">There is no difference.<//>`}
      ${children}
      <p class="name fw-semibold">${path}</p>
      <${Diff} path=${path} before=${before} after=${value}
               titles=${[stored ? `Stored at revision ${stored.modified}` : "Stored", "Yours"]} />
    <//>`;
}
