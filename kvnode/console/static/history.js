// The history of a key or a folder: its revisions, their diffs, rollbacks and reverts.
import { html, useRef, useState } from "./vendor/libraries.js";
import { session, useData, write } from "./api.js";
import { Diff } from "./editor.js";
import { Export } from "./folder.js";
import { Review } from "./key.js";
import { Alert, Badge, Button, Dialog, Empty, Heading, Loaded, Stamp, number } from "./parts.js";
import { folderOf, go, link } from "./routes.js";

const ACTIONS = { added: "success", changed: "warning", deleted: "danger" };
const PAGE = 100;
const OPEN_DIFFS = 3;
const CURRENT_REVISION = 0;
const total = (summary) => summary.added + summary.changed + summary.deleted;
// As in git, a message's first line is its subject.
const subject = (stamp) => stamp?.message.split("\n")[0];
const body = (stamp) => stamp?.message.slice(subject(stamp).length).trim();

// `kind` is "key" or "folder". Without `from` and `to`, it shows the newest change.
export function History({ kind, path = "", from, to }) {
  const [limit, setLimit] = useState(PAGE);
  const [dialog, setDialog] = useState(null);
  const isKey = kind === "key";
  const found = useData("revisions", { path, folder: !isKey, limit });
  const view = `${kind}-history`;
  const onClose = () => setDialog(null);
  function compare(event) {
    event.preventDefault();
    go(view, { path, ...Object.fromEntries(new FormData(event.target)) });
  }
  function content({ revisions, more, compacted, partial }) {
    if (partial) {
      return html`<${Empty} icon="Lock" title="No history for this folder">
        ${session.user} may not read all of it. Open one of its subfolders or keys.<//>`;
    }
    const note = compacted > 0 && `The history before revision ${compacted} has been compacted.`;
    if (!revisions.length && !to) {
      return html`<${Empty} icon="Undo2" title="No changes">
        ${note || "Nothing has been written here."}<//>`;
    }
    const newer = Number(to ?? revisions[0].revision);
    const older = Number(from ?? Math.max(newer - 1, compacted, 1));
    // A rollback to the newest revision would change nothing. There the button undoes the diff.
    const target = newer >= revisions[0]?.revision ? older : newer;
    // The list already knows the changes of a single revision. A comparison reads the whole folder.
    const known = older === newer - 1 && revisions.find((entry) => entry.revision === newer);
    const open = (Open, revision) => () => setDialog({ Open, revision });
    return html`
      <div class="history">
        <div>
          <${RevisionList} ...${{ revisions, more, view, path, isKey }} selected=${newer}
                           onMore=${() => setLimit(limit + PAGE)} />
          <p class="form-text">${note}</p>
        </div>
        <div>
          <div class="toolbar">
            <form class="toolbar m-0 me-auto" onSubmit=${compare} key=${`${from} ${to}`}>
              <${RevisionField} label="From" name="from" defaultValue=${older} />
              <${RevisionField} label="to" name="to" defaultValue=${newer} />
              <${Button} type="submit">Compare<//>
            </form>
            ${!isKey && html`
              <${Button} icon="Download" onClick=${open(Export, newer)}>Export ${newer}<//>`}
            ${path && !session.read_only && html`
              <${Button} kind="outline-danger"
                         onClick=${open(isKey ? RestoreKey : Rollback, target)}>
                Roll back all after ${target}<//>`}
          </div>
          ${known && html`
            <${RevisionHeading} stamp=${known.stamp} onRevert=${open(Revert, newer)} />`}
          ${known && !isKey
            ? html`<${Changes} folder=${path} summary=${known} ...${{ older, newer }} />`
            : html`<${isKey ? KeyDiff : FolderDiff} ...${{ path, older, newer }} />`}
        </div>
      </div>`;
  }
  function done() {
    onClose();
    go(view, { path });
  }
  return html`
    <${Heading} kind=${kind} path=${path} tab=${view} />
    <${Loaded} from=${{ ...found, data: found.data ?? found.previous }}>${content}<//>
    ${dialog && html`
      <${dialog.Open} path=${path} revision=${dialog.revision}
                      onClose=${onClose} onDone=${done} />`}`;
}

const RevisionList = ({ revisions, more, view, path, isKey, selected, onMore }) => html`
  <nav class="list-group" aria-label="Revisions">${revisions.map((entry) => html`
    <a key=${entry.revision} class="list-group-item list-group-item-action"
       href=${link(view, { path, to: entry.revision })} aria-current=${entry.revision === selected}>
      <div class="toolbar m-0 gap-1 justify-content-end">
        <span class="me-auto">Revision ${entry.revision}</span><${Counts} summary=${entry} />
      </div>
      ${entry.stamp?.message && html`<div class="text-truncate">${subject(entry.stamp)}</div>`}
      <${Stamp} stamp=${entry.stamp} />
      ${!isKey && html`<div class="small text-body-secondary text-truncate">
        ${entry.keys.slice(0, 5).map((key) => key.path.slice(path.length)).join(", ")}</div>`}
    </a>`)}
    ${more && html`
      <button class="list-group-item list-group-item-action text-primary-emphasis"
              onClick=${onMore}>Show older revisions</button>`}
  </nav>`;

const RevisionHeading = ({ stamp, onRevert }) => html`
  <div class="toolbar">
    <div class="me-auto"><div class="name fw-semibold">${subject(stamp)}</div>
      <${Stamp} stamp=${stamp} /></div>
    ${!session.read_only && html`
      <${Button} icon="Undo2" onClick=${onRevert}>Revert only this change<//>`}
  </div>
  ${body(stamp) && html`<p class="name">${body(stamp)}</p>`}`;

const RevisionField = ({ label, ...rest }) => html`
  <label class="toolbar m-0">${label}
    <input type="number" min="1" required class="form-control form-control-sm revision"
           ...${rest} />
  </label>`;

const Counts = ({ summary }) => Object.entries(ACTIONS).map(([action, kind]) => (
  summary[action] > 0 && html`<${Badge} kind=${kind}>${number(summary[action])} ${action}<//>`));

// Returns a key at two revisions as one request.
function useVersions(path, ...revisions) {
  const both = revisions.map((revision) => useData("key", { path, revision }, { live: false }));
  return {
    data: both.every((request) => request.data) && both.map((request) => request.data.key),
    error: both.find((request) => request.error)?.error,
  };
}

// A revert deletes a key whose old lease has ended. So `deleted` overrides the revision `newer`.
function KeyDiff({ path, older, newer, deleted, titles }) {
  return html`<${Loaded} from=${useVersions(path, older, newer)}>${([before, after]) => html`
    <${Diff} path=${path} before=${before?.value} after=${deleted ? null : after?.value}
             titles=${titles ?? [`Revision ${older}`, `Revision ${newer}`]} />`}<//>`;
}

function FolderDiff({ path, older, newer }) {
  const diff = useData("diff", { path, old: older, new: newer }, { live: false });
  return html`<${Loaded} from=${diff}>
    ${(summary) => html`<${Changes} folder=${path} ...${{ summary, older, newer }} />`}<//>`;
}

function Changes({ summary, ...rest }) {
  const unlisted = total(summary) - summary.keys.length;
  if (!total(summary)) {
    return html`<${Empty} icon="Folder" title="No difference">Keys with a lease are left out.<//>`;
  }
  return html`
    <div class="toolbar"><${Counts} summary=${summary} /></div>
    ${summary.keys.map((change, at) => html`
      <${Change} key=${change.path} opened=${at < OPEN_DIFFS} ...${change} ...${rest} />`)}
    ${unlisted > 0 && html`<p class="form-text">And ${number(unlisted)} more.</p>`}`;
}

function Change({ folder, path, action, opened, ...rest }) {
  const [open, setOpen] = useState(opened);
  return html`
    <details class="change" open=${open} onToggle=${(event) => setOpen(event.target.open)}>
      <summary><span class="name me-2">${path.slice(folder.length) || path}</span>
        <${Badge} kind=${ACTIONS[action]}>${action}<//></summary>
      ${open && html`<${KeyDiff} path=${path} deleted=${action === "deleted"} ...${rest} />`}
    </details>`;
}

function RestoreKey({ path, revision, ...rest }) {
  const versions = useVersions(path, CURRENT_REVISION, revision);
  const [now, then] = versions.data || [];
  if (then?.lease && !now) {
    return html`<${Dialog} title="This key can't be restored" ...${rest}>
      It had a lease. Without one it would stay for ever, and might block a lock.<//>`;
  }
  return versions.data
    ? html`<${Review} path=${path} stored=${now} value=${then?.value ?? null} ...${rest} />`
    : html`<${Dialog} wide title="Roll back" ...${rest}><${Loaded} from=${versions} /><//>`;
}

const Rollback = ({ revision, ...rest }) => html`
  <${Undo} request="rollback" query=${{ to: revision }} restored=${revision} action="Roll back"
           title="Roll back everything after revision ${revision}?" ...${rest} />`;

const Revert = ({ path, revision, ...rest }) => html`
  <${Undo} request="revert" query=${{ revision }} restored=${revision - 1} action="Revert"
           title="Revert only revision ${revision}?" path=${folderOf(path)} ...${rest} />`;

// Previews a rollback or a revert, and writes exactly that. Keys get their values of `restored`.
function Undo({ request, query, restored, action, title, path, onDone, onClose }) {
  const [attempt, setAttempt] = useState(0);
  const message = useRef("");
  const fields = { ...query, path };
  const preview = useData(`${request}_preview`, { ...fields, attempt }, { live: false });
  async function apply() {
    const { done } = await write(
      request, { ...fields, previewed_at: preview.data.revision, message: message.current });
    if (done) onDone();
    else setAttempt(attempt + 1);
  }
  return html`
    <${Dialog} wide kind="danger" onConfirm=${apply} ...${{ title, message, onClose }}
               action=${preview.data?.keys?.length > 0 && action}>
      ${attempt > 0 && html`
        <${Alert}>The folder has changed, so nothing was written. This preview is new.<//>`}
      <${Loaded} from=${preview}>${({ conflicts, ...summary }) => (conflicts ? html`
        <${Alert}>These keys have changed since. Edit them instead, or roll back to an earlier
          revision, which undoes the later changes too.
          ${conflicts.map((line) => html`<div>${line}</div>`)}<//>` : html`
        <p>These changes to <strong class="name">${path || "the whole store"}</strong> are written
          as one new revision. No other key is touched.</p>
        ${summary.warnings.map((warning) => html`<${Alert}>${warning}<//>`)}
        <${Changes} folder=${path} summary=${summary} older=${summary.revision} newer=${restored}
                    titles=${["Now", `After the ${request}`]} />`)}<//>
    <//>`;
}
