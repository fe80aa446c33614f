// A folder: its entries, and the dialogs that export and delete it.
import { html, useState } from "./vendor/libraries.js";
import { readFile, session, useData } from "./api.js";
import {
  Alert, Button, Dialog, Empty, Heading, Icon, Loaded, None, Stamp, Table, counted, download, size,
} from "./parts.js";
import { ancestors, go, link, parentOf } from "./routes.js";
import { isFolder, linkTo, nameIn } from "./tree.js";
import { Type } from "./types.js";
import { isBinary, maybeKind, maybeText } from "./values.js";
import { WriteDialog, useDraft } from "./writes.js";

export function Folder({ path = "", start, status }) {
  const folder = useData("folder", { path, start, values: true });
  const [Open, setOpen] = useState(null);
  const draft = useDraft();
  const { count, incomplete, writable = "none" } = folder.data ?? {};
  return html`
    <${Heading} kind="folder" path=${path} tab="folder">
      <${Button} icon="Search" href=${link("search", { prefix: path })}>Search<//>
      ${count > 0 && !incomplete.length && html`
        <${Button} icon="Download" onClick=${() => setOpen(() => Export)}>Export<//>`}
      ${count > 0 && path && writable === "all" && html`
        <${Button} icon="Trash2" onClick=${() => setOpen(() => Delete)}>Delete folder<//>`}
      ${writable !== "none" && html`
        <${Button} icon="Plus" kind="primary" href=${link("new", { path })}>New key<//>`}
    <//>
    <${Loaded} from=${folder}>${(data) => {
      if (!data.readable) {
        return html`<${Empty} icon="Lock" title="Access refused">
          ${session.user} may not read any key here.<//>`;
      }
      if (!data.count && !data.entries.length) {
        return html`
          <${None} of=${data} icon="Folder" title=${path ? "This folder is empty" : "No keys yet"}>
            Keys appear here as soon as they are written.<//>`;
      }
      return html`
        <${EntryTable} folder=${path} entries=${data.entries} />
        <div class="toolbar">
          <span class="text-body-secondary me-auto">${counted(data.count, "key")} in all</span>
          ${start && html`<${Button} href=${link("folder", { path })}>First page<//>`}
          ${data.next && html`
            <${Button} href=${link("folder", { path, start: data.next })}>Next page<//>`}
        </div>`;
    }}<//>
    ${Open && html`<${Open} ...${{ path, status, draft }} onClose=${() => setOpen(null)} />`}`;
}

export function EntryTable({ folder, entries, values = true }) {
  const stamps = entries.some((entry) => entry.stamp);
  const types = entries.some((entry) => entry.type);
  const head = [
    "Name", values && "Value", types && "Type", values && "Size", "Revision",
    stamps && "Last change"].filter(Boolean);
  return html`<${Table} head=${head}>${entries.map((entry) => html`
    <tr key=${linkTo(entry)}>
      <td><a class="entry name" href=${linkTo(entry)}>
        <${Icon} name=${isFolder(entry) ? "Folder" : "FileText"} />${nameIn(folder, entry)}</a></td>
      ${values && html`
        <td class="preview"><${Preview} ...${entry} /></td>
        ${types && html`<td class="type"><${Type} type=${entry.type} /></td>`}
        <td class="figure-cell">
          ${isFolder(entry) ? counted(entry.count, "key") : "size" in entry && size(entry.size)}
          </td>`}
      <td class="figure-cell">${entry.modified}</td>
      ${stamps && html`<td class="changed" title=${entry.stamp?.message}>
        ${!isFolder(entry) && html`<${Stamp} stamp=${entry.stamp} />`}</td>`}
    </tr>`)}<//>`;
}

function Preview({ preview, type }) {
  if (preview === undefined) return null;
  const text = maybeText(preview, { cut: true });
  if (isBinary(text)) return html`<em>${maybeKind(preview) ?? "binary"}</em>`;
  return text || html`<em>${type === "null" ? "null" : "empty"}</em>`;
}

export function Export({ path, revision, onClose }) {
  const [format, setFormat] = useState("jsonl");
  const formats = { jsonl: "JSON Lines, for any data", yaml: "YAML", json: "JSON" };
  async function save() {
    const name = ancestors(path).at(-1)?.name.slice(0, -1) || "keys";
    download(await readFile("export", { path, format, revision }), `${name}.${format}`);
    onClose();
  }
  return html`
    <${Dialog} title="Export" action="Download" onConfirm=${save} onClose=${onClose}>
      <p>The file has the keys of <strong class="name">${path || "the whole store"}</strong>
        ${revision && ` at revision ${revision}`}, except those with a lease.${" "}
        <code>kvnode import</code> reads it.</p>
      ${Object.entries(formats).map(([name, title]) => html`
        <label class="form-check">
          <input class="form-check-input" type="radio" name="format" checked=${name === format}
                 onChange=${() => setFormat(name)} />${title}
        </label>`)}
    <//>`;
}

// Returns why a revert may be refused, if there is a reason.
function undoObstacle(unrestorable, alarms = []) {
  if (unrestorable) {
    return `${unrestorable} shares its lease with a key that ${session.user} may not change. `
      + "While that lease lasts, a revert needs write permission for all of its keys.";
  }
  return alarms.length > 0 && "During an alarm, the store may refuse a revert. "
    + "After a compaction, which frees the space, the keys are gone for good.";
}

function Delete({ path, status, draft, onClose }) {
  const [attempt, setAttempt] = useState(0);
  const folder = useData("delete_preview", { path, attempt }, { live: false });
  const { count, revision, unrestorable } = folder.data ?? {};
  const obstacle = undoObstacle(unrestorable, status.data?.alarms);
  async function remove(send) {
    const { done } = await send("delete_folder", { counted_at: revision });
    if (!done) setAttempt(attempt + 1);
    return done;
  }
  return html`
    <${WriteDialog} title="Delete this folder?" kind="danger" onWrite=${remove}
                    operation=${{ noun: "delete", path, folder: true }}
                    action=${count > 0 && `Delete ${counted(count, "key")}`}
                    isRefused=${attempt > 0} isMoot=${count === 0} ...${{ draft, onClose }}
                    onDone=${() => go("folder", { path: parentOf(path) })}>
      ${attempt > 0 && html`<${Alert}>Keys have changed meanwhile, so nothing was deleted.<//>`}
      <${Loaded} from=${folder}>${() => html`
        <p>This deletes <strong>${counted(count, "key")}</strong> in${" "}
          <strong class="name">${path}</strong> and its subfolders.</p>
        ${obstacle ? html`
          <${Alert}><strong>You may not be able to undo this.</strong> ${obstacle}<//>` : html`
          <p class="form-text mb-0">Until the next compaction, you can revert this in History.
            ${" "}Keys whose lease has ended by then don't come back.</p>`}`}<//>
    <//>`;
}
