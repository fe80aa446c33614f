// The history of a key or a folder: its revisions, their diffs, rollbacks and reverts.
import { html, useRef, useState } from "./vendor/libraries.js";
import { session, useData } from "./api.js";
import { Diff } from "./editor.js";
import { Export } from "./folder.js";
import { Review } from "./key.js";
import { Alert, Badge, Button, Dialog, Empty, Heading, Loaded, Stamp, number } from "./parts.js";
import { go, link } from "./routes.js";
import { nameIn } from "./tree.js";
import { TypeChange } from "./types.js";
import { WriteDialog, useDraft } from "./writes.js";

const ACTIONS = { added: "success", changed: "warning", deleted: "danger" };
const PAGE = 100;
const MORE_FACTOR = 10;     // each longer list compares the whole folder again
const OPEN_DIFFS = 3;
const TYPES_PER_REQUEST = 50;
const QUERY_BYTES_MAX = 16_000;     // the server refuses a URL that is much longer
const CURRENT_REVISION = 0;
const total = (summary) => summary.added + summary.changed + summary.deleted;
// As in git, a message's first line is its subject.
const subject = (stamp) => stamp?.message.split("\n")[0];
const body = (stamp) => stamp?.message.slice(subject(stamp).length).trim();

// `kind` is "key" or "folder". Without `from` and `to`, it shows the change that was the
// newest when it was opened.
export function History({ kind, path = "", from, to }) {
  const [limit, setLimit] = useState(PAGE);
  const [dialog, setDialog] = useState(null);
  const draft = useDraft();
  const firstShown = useRef();
  const isKey = kind === "key";
  const found = useData("revisions", { path, folder: !isKey, limit });
  const view = `${kind}-history`;
  const onClose = () => setDialog(null);
  function compare(event) {
    event.preventDefault();
    go(view, { path, ...Object.fromEntries(new FormData(event.target)) });
  }
  function content({ revision: now, revisions, more, compacted, partial, writable }) {
    if (partial) {
      return html`
        <${Empty} icon="Lock" title="The history of this folder can't be shown">
          ${session.user} may not read all of it. Open one of its subfolders or keys.<//>
        <${Deletions} path=${path} />`;
    }
    const note = compacted > 0 && `The history before revision ${compacted} has been compacted.`;
    // The selection moves only if the user moves it, or if a compaction has removed it.
    const newer = [to ?? firstShown.current, revisions[0]?.revision]
      .map(Number).find((revision) => revision >= compacted);
    firstShown.current = to ? undefined : newer;
    if (newer === undefined) {
      return html`<${Empty} icon="Undo2" title=${note ? "No changes are left" : "No changes"}>
        ${note || "Nothing has been written here."}<//>`;
    }
    const older = Math.max(from ?? newer - 1, compacted, 1);
    const isReadable = (revision) => revision >= Math.max(compacted, 1) && revision <= now;
    const missing = [to, from].find((revision) => revision && !isReadable(revision));
    const mayUndo = !missing && writable === "all";
    // A rollback to the newest revision would change nothing. There the button undoes the diff.
    const target = newer >= revisions[0]?.revision ? older : newer;
    // The list already knows the changes of a single revision. A comparison reads the whole folder.
    const known = !missing && older === newer - 1
      && revisions.find((entry) => entry.revision === newer);
    const open = (Open, revision) => () => setDialog({ Open, revision });
    function difference() {
      if (missing) {
        const title = missing > 0 && missing < compacted
          ? `Revision ${missing} has been compacted` : `There is no revision ${missing}`;
        return html`<${Empty} icon="Undo2" title=${title}>
          Choose one from ${compacted || 1} to ${now}.<//>`;
      }
      if (older === compacted && newer === compacted) {
        return html`<${Empty} icon="Undo2" title="The previous values have been compacted">
          So this change can't be shown or reverted.<//>`;
      }
      if (isKey) return html`<${KeyDiff} ...${{ path, older, newer }} />`;
      return html`<${known ? RevisionDiff : FolderDiff} key=${`${older} ${newer}`}
                    ...${{ path, older, newer, known }} />`;
    }
    return html`
      <div class="history">
        <div>
          <${RevisionList} ...${{ revisions, more, view, path, isKey }}
                           selected=${!missing && newer} onMore=${() => setLimit(limit + PAGE)} />
          <p class="form-text">${note}</p>
        </div>
        <div>
          <div class="toolbar">
            <form class="toolbar m-0 me-auto" onSubmit=${compare} key=${`${from} ${to}`}>
              <${RevisionField} label="From" name="from" defaultValue=${from ?? older} />
              <${RevisionField} label="to" name="to" defaultValue=${to ?? newer} />
              <${Button} type="submit">Compare<//>
            </form>
            ${!isKey && !missing && html`
              <${Button} icon="Download" onClick=${open(Export, newer)}>Export ${newer}<//>`}
            ${path && mayUndo && html`
              <${Button} kind="outline-danger"
                         onClick=${open(isKey ? RestoreKey : Rollback, target)}>
                Roll back all after ${target}<//>`}
          </div>
          ${known && html`
            <${RevisionHeading} stamp=${known.stamp} onRevert=${mayUndo && open(Revert, newer)} />`}
          ${difference()}
          ${!isKey && writable === "some" && html`<${Deletions} path=${path} />`}
        </div>
      </div>`;
  }
  return html`
    <${Heading} kind=${kind} path=${path} tab=${view} />
    <${Loaded} from=${{ ...found, data: found.data ?? found.previous }}>${content}<//>
    ${dialog && html`
      <${dialog.Open} path=${path} folder=${!isKey} revision=${dialog.revision}
                      draft=${draft} onClose=${onClose} onDone=${onClose} />`}`;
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

// Leads a user who has only a part of a folder to the histories of what is no longer in it.
function Deletions({ path }) {
  return html`
    <${Loaded} from=${useData("deletions", { path }, { live: false })}>${({ entries, more }) => (
      entries.length > 0 && html`
        <h2 class="h6 mt-4">Deletions in your part of this folder</h2>
        <nav class="list-group" aria-label="Deletions">${entries.map((entry) => html`
          <a class="list-group-item list-group-item-action" href=${link(
            entry.folder ? "folder-history" : "key-history",
            { path: entry.path, to: entry.revision })}>
            <span class="name">${nameIn(path, entry)}</span>
            <div class="small text-body-secondary">Revision ${entry.revision}</div></a>`)}</nav>
        <p class="form-text">${more && "Older ones are left out."}</p>`)}<//>`;
}

const RevisionHeading = ({ stamp, onRevert }) => html`
  <div class="toolbar">
    <div class="me-auto"><div class="name fw-semibold">${subject(stamp)}</div>
      <${Stamp} stamp=${stamp} /></div>
    ${onRevert && html`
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
    <${Diff} path=${path} before=${before} after=${deleted ? null : after}
             titles=${titles ?? [`Revision ${older}`, `Revision ${newer}`]} />`}<//>`;
}

// Returns how many keys to list, and a function that raises that.
function useLimit() {
  const [limit, setLimit] = useState(PAGE);
  return [limit, () => setLimit(limit * MORE_FACTOR)];
}

// Keeps a shorter list on the page while a longer one loads.
const orPrevious = (request) => (
  request.error ? request : { data: request.data ?? request.previous });

// `known` is the revision's entry in the list, which has its first keys.
function RevisionDiff({ path, older, newer, known }) {
  const [limit, onMore] = useLimit();
  const query = { path, revision: newer, limit };
  const longer = useData("revision_keys", query, { live: false, skip: limit === PAGE });
  const { data, error } = orPrevious(longer);
  return html`
    <${Changes} folder=${path} summary=${{ ...known, ...data }} ...${{ older, newer, onMore }} />
    ${error && html`<${Alert} kind="danger">${error.message}<//>`}`;
}

function FolderDiff({ path, older, newer }) {
  const [limit, onMore] = useLimit();
  const diff = useData("diff", { path, old: older, new: newer, limit }, { live: false });
  return html`<${Loaded} from=${orPrevious(diff)}>${(summary) => html`
    <${Changes} folder=${path} ...${{ summary, older, newer, onMore }} />
    <p class="form-text">A comparison of revisions leaves out keys with a lease.</p>`}<//>`;
}

// The keys of a request for types must fit into its URL.
function typesPerRequest(keys) {
  const longest = keys.reduce((most, { path }) => (
    Math.max(most, String(new URLSearchParams({ path })).length)), 0);
  return Math.min(Math.ceil(QUERY_BYTES_MAX / longest), TYPES_PER_REQUEST);
}

// `onMore` asks for the keys that the summary does not list.
function Changes({ summary, onMore, ...rest }) {
  const unlisted = total(summary) - summary.keys.length;
  if (!total(summary)) return html`<${Empty} icon="Folder" title="No difference" />`;
  const groupSize = typesPerRequest(summary.keys);
  const starts = [...summary.keys.keys()].filter((at) => at % groupSize === 0);
  return html`
    <div class="toolbar"><${Counts} summary=${summary} /></div>
    ${starts.map((start) => html`
      <${ChangeGroup} changes=${summary.keys.slice(start, start + groupSize)}
                      start=${start} ...${rest} />`)}
    ${unlisted > 0 && html`
      <p class="form-text">And ${number(unlisted)} more.${" "}
        <${Button} onClick=${onMore}>Show more<//></p>`}`;
}

// A change of a type shows even while the key's diff is closed.
function ChangeGroup({ changes, start, ...rest }) {
  const changed = changes.filter(({ action }) => action === "changed");
  const paths = changed.map(({ path }) => path).join("\n");
  const query = { paths, old: rest.older, new: rest.newer };
  const { data, error } = useData("types", query, { live: false });
  const typesOf = ({ path, action }) => data && action === "changed"
    && { before: data.old[path], after: data.new[path] };
  return html`
    ${changes.map((change, at) => html`
      <${Change} key=${change.path} opened=${start + at < OPEN_DIFFS} types=${typesOf(change)}
                 ...${change} ...${rest} />`)}
    ${error && html`<p class="form-text">The types could not be read: ${error.message}</p>`}`;
}

function Change({ folder, path, action, types, opened, ...rest }) {
  const [open, setOpen] = useState(opened);
  return html`
    <details class="change" open=${open} onToggle=${(event) => setOpen(event.target.open)}>
      <summary><span class="name me-2">${path.slice(folder.length) || path}</span>
        <${Badge} kind=${ACTIONS[action]}>${action}<//>
        ${types && html`<span class="ms-1"><${TypeChange} ...${types} /></span>`}</summary>
      ${open && html`<${KeyDiff} path=${path} deleted=${action === "deleted"} ...${rest} />`}
    </details>`;
}

function RestoreKey({ path, revision, ...rest }) {
  const versions = useVersions(path, CURRENT_REVISION, revision);
  const [now, then] = versions.data || [];
  if ((then ?? now)?.lease) {
    return html`<${Dialog} title="This key can't be rolled back" ...${rest}>
      ${then ? `It had a lease at revision ${revision}` : "It has a lease"}, so a rollback${" "}
      leaves it as it is. Such a key belongs to a running program, for example as its lock.<//>`;
  }
  const metadata = then && then.metadata !== (now?.metadata ?? "") ? then.metadata : undefined;
  return versions.data
    ? html`<${Review} ...${{ path, metadata }} stored=${now} value=${then?.value ?? null}
                      type=${then?.type} restores=${revision} ...${rest} />`
    : html`<${Dialog} wide title="Roll back" ...${rest}><${Loaded} from=${versions} /><//>`;
}

const Rollback = ({ revision, ...rest }) => html`
  <${Undo} request="rollback" query=${{ to: revision }} restored=${revision} action="Roll back"
           title="Roll back everything after revision ${revision}?" revision=${revision}
           ...${rest} />`;

const Revert = ({ revision, folder, ...rest }) => html`
  <${Undo} request="revert" query=${{ revision, folder }} restored=${revision - 1} action="Revert"
           title="Revert only revision ${revision}?" ...${{ revision, folder }} ...${rest} />`;

// Previews a rollback or a revert, and writes exactly that. Keys get their values of `restored`.
function Undo(
  { request, query, revision, restored, action, title, path, folder, draft, onDone, onClose },
) {
  // `refusal` is why the last attempt wrote nothing.
  const [{ attempt, refusal }, setState] = useState({ attempt: 0 });
  const [limit, onMore] = useLimit();
  const preview = useData(
    `${request}_preview`, { ...query, path, limit, attempt }, { live: false });
  const maySplit = Boolean(preview.data?.too_large || refusal?.too_large);
  async function apply(send) {
    const result = await send(
      request, { ...query, previewed: preview.data.digest, may_split: maySplit });
    if (!result.done) setState({ attempt: attempt + 1, refusal: result });
    return result.done;
  }
  const label = maySplit ? `${action} in several revisions` : action;
  return html`
    <${WriteDialog} wide kind="danger" onWrite=${apply}
                    operation=${{ noun: request, path, folder, revision }}
                    action=${preview.data?.keys?.length > 0 && label}
                    isRefused=${Boolean(refusal)} isMoot=${preview.data?.keys?.length === 0}
                    ...${{ title, draft, onDone, onClose }}>
      ${refusal && html`<${Alert}>${refusal.too_large
        ? "The store has refused so large a revision, so nothing was written."
        : "Keys or leases have changed, so nothing was written. This preview is new."}<//>`}
      <${Loaded} from=${preview}>${({ conflicts, ...summary }) => (conflicts ? html`
        <${Alert}>These keys have changed since. Edit them instead, or roll back to an${" "}
          earlier revision, which undoes the later changes too.
          ${conflicts.map((line) => html`<div>${line}</div>`)}<//>` : html`
        <p>This makes these changes to <strong class="name">${path || "the whole store"}</strong>
          ${!maySplit && " in one new revision"}. No other key is touched.</p>
        ${folder && html`<p class="form-text">
          The console knows no environment's exclusions, so this includes keys that${" "}
          <code>.kvnode.yml</code> excludes. To leave those alone, run${" "}
          <code>kvnode ${request} --env NAME</code> instead.</p>`}
        ${maySplit && html`<${Alert}>
          Unless the store accepts so much in one revision, they are written in several.${" "}
          Until the last one, other clients see only some of the changes.<//>`}
        ${summary.warnings.map((warning) => html`<${Alert}>${warning}<//>`)}
        <${Changes} folder=${path} summary=${summary} older=${summary.revision} newer=${restored}
                    titles=${["Now", `After the ${request}`]} onMore=${onMore} />`)}<//>
    <//>`;
}
