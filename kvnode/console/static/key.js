// A key: its value, its editor, and the review that comes before every write.
import { html, useEffect, useMemo, useRef, useState } from "./vendor/libraries.js";
import { post, read, session, useData } from "./api.js";
import { Code, Diff, Editor, Formats } from "./editor.js";
import { indented, isJson } from "./json.js";
import { Alert, Button, Empty, Heading, Loaded, Stamp, download, size } from "./parts.js";
import { ancestors, folderOf, go, leaving, link } from "./routes.js";
import {
  FORMATS, bytesOf, formatToCheck, formatToShow, fromText, guessFormat, maybeKind, maybeText,
  toReadable, toText,
} from "./values.js";
import { WriteDialog, useDraft } from "./writes.js";

export function Key({ path = "", format }) {
  const found = useData("key", { path });
  const stored = found.data?.key;
  const [deleting, setDeleting] = useState(null);
  const draft = useDraft();
  const save = () => download(new Blob([bytesOf(stored.value)]), ancestors(path).at(-1).name);
  return html`
    <${Heading} kind="key" path=${path} tab="key">
      ${stored && html`<${Button} icon="Download" onClick=${save}>Download<//>`}
      ${stored && found.data.writable === "all" && html`
        <${Button} icon="Trash2" onClick=${() => setDeleting(stored)}>Delete<//>
        <${Button} icon="Pencil" kind="primary" href=${link("edit", { path })}>Edit<//>`}
    <//>
    <${Loaded} from=${found}>${() => (stored
      ? html`<${Value} stored=${stored} wanted=${format} />`
      : html`<${Empty} icon="FileText" title="This key does not exist">
          If it was deleted, its history may still have the value.<//>`)}<//>
    ${deleting && html`
      <${Review} path=${path} stored=${deleting} value=${null} draft=${draft}
                 onClose=${() => setDeleting(null)}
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
    Type: stored.type, Size: size(bytes), Version: stored.version,
    "Created at revision": stored.created, "Changed at revision": stored.modified,
    Time: stored.stamp?.time ?? "unknown",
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
    <${Loaded} from=${found}>${({ key, writable }) => (writable === "all"
      ? html`<${Form} path=${path} stored=${key} />`
      : html`<${Empty} icon="Lock" title="Access refused">
          ${session.user} has no write permission for this key.<//>`)}<//>`;
}

export const NewKey = ({ path = "" }) => html`
  <h1 class="h4 mb-3">New key</h1>
  <${Form} path=${path} stored=${null} />`;

function toEditor(value, format) {
  const text = toText(value, format, { editable: true });
  if (text === null) throw new Error("This value is not UTF-8, so it can be edited only as hex.");
  return { format, text };
}

// Keeps what surrounds the JSON, such as a BOM and the last line ending.
function indentJson(text) {
  if (!isJson(text.trim())) throw new Error("Only valid JSON can be indented.");
  return text.replace(/\S.*\S/s, indented);
}

// `stored` is the key as it was when editing began, or null for a new key.
function Form({ path: firstPath, stored }) {
  const [path, setPath] = useState(firstPath);
  const [{ format, text }, setShown] = useState(
    () => toEditor(stored?.value ?? "", guessFormat(path, stored?.value)));
  const [review, setReview] = useState(null);
  const [error, setError] = useState(null);
  const draft = useDraft();
  const editor = useRef(null);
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
      await action(fromText(editor.current.read(), format));
      setError(null);
    } catch (error) {
      setError(error);
    }
  }
  function pick(picked) {
    if (picked !== format) withValue((value) => setShown(toEditor(value, picked)));
  }
  function submit(event) {
    event.preventDefault();
    withValue(async (value) => {
      const expected = formatToCheck(path, format, stored?.value, value);
      const { key: current } = await read("key", { path });
      const checked = await post(
        "check", { path, value, format: expected, metadata: current?.metadata, is_new: !current });
      setReview({ ...checked, value, expected, current });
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
        ${format === "json" && html`
          <${Button} title="Spread JSON that is on one line over several lines"
                     onClick=${() => withValue(() => editor.current.replace(indentJson))}>
            Indent<//>`}
        <${Formats} format=${format} onPick=${pick} /></div>
      <${Editor} ...${{ text, format, editor }} focus=${Boolean(stored)}
                 onChange=${() => (leaving.unsaved = true)} />
      ${error && html`<${Alert} kind="danger">${error.message}<//>`}
      <div class="toolbar">
        <${Button} type="submit" kind="primary" title="Ctrl+Enter">Review and save<//>
        <${Button} href=${link(stored ? "key" : "folder", { path: firstPath })}>Cancel<//>
      </div>
    </form>
    ${review && html`
      <${Review} path=${review.path} stored=${review.current} opened=${stored} value=${review.value}
                 type=${review.type} isNew=${!stored} draft=${draft}
                 onDone=${done} onClose=${() => setReview(null)}>
        ${review.clash && html`
          <${Alert}><strong class="name">${review.clash}</strong> would be both a key and a folder.
            ${" "}The folders above it could then not be exported as YAML or JSON.<//>`}
        ${review.problems.length > 0 && html`
          <${Alert}><strong>The new value is not valid ${FORMATS[review.expected]}.</strong>
            ${review.problems.map((problem) => html`<div>${problem}</div>`)}<//>`}
      <//>`}`;
}

// Returns the title of a review, and the label of its button.
function reviewTexts({ isSame, exists, conflict, deletes }) {
  if (isSame) return [conflict || exists ? "Nothing was changed" : "There is nothing to change"];
  if (exists) return ["This key already exists", "Replace with mine"];
  if (conflict) {
    return ["This key has changed meanwhile", deletes ? "Delete anyway" : "Replace with mine"];
  }
  return deletes ? ["Delete this key?", "Delete"] : ["Review the change", "Save"];
}

// A write keeps the lease that the key has now. That need not be the one that the user saw.
function leaseWarning(earlier, now, deletes) {
  if (deletes) return now && `The key has the lease ${now}, so a running program may need it.`;
  if (now) return `The key keeps its lease ${now}, and is deleted when that ends.`;
  return earlier && `The key's lease ${earlier} has ended, or was removed. `
    + "Saving makes the key permanent.";
}

// A write also keeps the metadata that the key has now, and a delete has removed that.
function typeWarning(earlier, now) {
  return earlier?.metadata && !now?.metadata
    && `The key has lost its ${earlier.type ? `type, ${earlier.type},` : "metadata"} because it `
      + "was deleted or replaced meanwhile. Saving does not bring that back.";
}

// Shows a write as a diff, and makes it only if the key is still as the diff shows it.
// `stored` is null if the key does not exist. `value` is null to delete it, and `type` is its type.
// `isNew` says that the user means to create the key. Without `metadata`, the key keeps its own.
// `opened` is the key as it was when editing began. A rollback `restores` a revision.
export function Review({
  path, stored: firstStored, opened = firstStored, value, type: firstType, metadata, isNew, draft,
  restores, onDone, onClose, children,
}) {
  const [{ stored, type, conflict }, setState] = useState(
    { stored: firstStored, type: firstType, conflict: firstStored?.modified !== opened?.modified });
  const deletes = value === null;
  const mine = deletes ? null : { value, type, metadata: metadata ?? stored?.metadata ?? "" };
  const isSame = stored?.value === mine?.value && stored?.metadata === mine?.metadata;
  const exists = isNew && stored;
  const earlierLease = firstStored?.lease ?? opened?.lease;
  const lease = !isSame && leaseWarning(earlierLease, stored?.lease, deletes);
  const lostType = conflict && mine && metadata === undefined
    && typeWarning(opened ?? firstStored, stored);
  const noun = restores ? "rollback" : (deletes ? "delete" : "save");
  async function save(send) {
    const result = await send("save", { value, metadata, seen: stored?.modified ?? 0 });
    if (!result.done) setState({ stored: result.key, type: result.type, conflict: true });
    return result.done;
  }
  const [title, action] = reviewTexts({ isSame, exists, conflict, deletes });
  const stamp = stored?.stamp && html`<${Stamp} stamp=${stored.stamp} />${stored.stamp.message}`;
  const lacksMessage = conflict && draft.message && draft.message !== stored?.exact_message;
  // After a conflict it is a new dialog. So a second Enter can't overwrite anything.
  return html`
    <${WriteDialog} key=${conflict && (stored?.modified ?? 0)} wide onWrite=${save}
                    operation=${{ noun, path, folder: false, revision: restores }}
                    isRefused=${conflict}
                    isMoot=${isSame && Boolean(conflict || exists || restores)}
                    ...${{ title, action, draft, onDone, onClose }}
                    kind=${conflict || exists || deletes ? "danger" : "primary"}>
      ${isSame && html`
        <${Alert} kind="info">
          ${deletes ? "The key does not exist." : "The key already exists with this value."}
          ${lacksMessage && " Your message was not stored."}${stamp}<//>`}
      ${!isSame && (conflict || exists) && html`
        <${Alert}>Nothing was written. Compare the store's version with yours.${stamp}<//>`}
      ${lease && html`
        <${Alert} kind=${stored?.lease && !deletes ? "info" : "warning"}>${lease}<//>`}
      ${lostType && html`<${Alert}>${lostType}<//>`}
      ${children}
      <p class="name fw-semibold">${path}</p>
      <${Diff} path=${path} before=${stored} after=${mine} scrolls
               titles=${[stored ? `Stored at revision ${stored.modified}` : "Stored", "Yours"]} />
    <//>`;
}
