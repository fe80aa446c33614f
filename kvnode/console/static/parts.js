// Small components and formats that several views share. Bootstrap supplies their look.
import { h, html, icons, useLayoutEffect, useRef, useState } from "./vendor/libraries.js";
import { FORBIDDEN, NO_QUORUM } from "./api.js";
import { ancestors, link } from "./routes.js";

export const number = (value) => value.toLocaleString("en");
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

// The same texts as `format_size` in base/text/sizes.py.
export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let power = 0;
  while (bytes / 1024 ** power >= 1023.5 && power < units.length - 1) power += 1;
  const value = bytes / 1024 ** power;
  return `${+value.toFixed(power && value < 100 ? 1 : 0)} ${units[power]}`;
}

// The largest unit, and the next one unless that is 0. For example "2 h 58 min".
export function duration(seconds) {
  const parts = [["d", 86400, Infinity], ["h", 3600, 24], ["min", 60, 60], ["s", 1, 60]]
    .map(([unit, length, wrap]) => ({ unit, count: Math.floor(seconds / length) % wrap }));
  const largest = parts.findIndex(({ count }) => count > 0);
  if (largest < 0) return "0 s";
  return parts.slice(largest, largest + 2).filter(({ count }) => count > 0)
    .map(({ unit, count }) => `${number(count)} ${unit}`).join(" ");
}

export function download(blob, name) {
  const href = URL.createObjectURL(blob);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

export const Icon = ({ name }) => html`
  <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
    ${icons[name].map(([tag, attributes]) => h(tag, attributes))}
  </svg>`;

// A link if it has `href`.
export function Button({ icon, kind = "quiet", children, ...rest }) {
  const tag = rest.href ? "a" : "button";
  const type = rest.href ? undefined : "button";
  return html`<${tag} class="btn btn-sm btn-${kind}" type=${type} ...${rest}>
    ${icon && html`<${Icon} name=${icon} />`}${children}<//>`;
}

export const Badge = ({ kind = "secondary", children }) => html`
  <span class="badge bg-${kind}-subtle text-${kind}-emphasis">${children}</span>`;

export const Alert = ({ kind = "warning", children }) => html`
  <div class="alert alert-${kind} py-2" role="alert">${children}</div>`;

export const Banner = ({ kind, title, children }) => html`
  <div class="alert alert-${kind} text-wrap rounded-0 border-0 m-0 py-2" role="alert">
    <strong>${title}</strong> ${children}</div>`;

export const KeyLink = ({ path }) => html`
  <a class="name" href=${link("key", { path })}>${path}</a>`;

// When and by whom a revision was made. `stamp` is null on etcd, and for migrated data.
export const Stamp = ({ stamp }) => html`
  <div class="stamp">${stamp
    ? html`<span>${stamp.time}</span> <span class="name">${stamp.author}</span>`
    : "Time and author unknown"}</div>`;

export const Empty = ({ icon, title, children }) => html`
  <div class="empty"><${Icon} name=${icon} /><h2 class="h6">${title}</h2><p>${children}</p></div>`;

// An empty list. It says `title`, such as "No leases", only if the response `of` is complete.
export const None = ({ of, icon, title, children }) => (of.incomplete?.length
  ? html`<${Empty} icon=${icon} title="Nothing was found, but this list is incomplete" />`
  : html`<${Empty} icon=${icon} title=${title}>${children}<//>`);

export const Incomplete = ({ of }) => of.incomplete?.length > 0 && html`
  <${Alert} kind="info"><strong>This may be incomplete.</strong> ${of.incomplete.join(" ")}<//>`;

export const Spinner = () => html`
  <div class="loading" role="status">
    <span class="spinner-border spinner-border-sm" />Loading…</div>`;

// Shows the state of a request from `useData`. Its child is a function of the data.
export function Loaded({ from: { data, error }, children }) {
  if (data) return html`<${Incomplete} of=${data} />${children(data)}`;
  if (!error) return html`<${Spinner} />`;
  const [icon, title] = {
    [FORBIDDEN]: ["Lock", "Access refused"], [NO_QUORUM]: ["Database", "This view needs a quorum"],
  }[error.status] ?? ["TriangleAlert", "This could not be loaded"];
  return html`<${Empty} icon=${icon} title=${title}>${error.message}<//>`;
}

// On a phone, a `stacked` table puts each cell on its own line, after its `data-title`.
export const Table = ({ head, stacked, children }) => html`
  <div class="card table-responsive mb-3 ${stacked && "stacked"}">
    <table class="table table-hover align-middle mb-0">
      <thead><tr>${head.map((title) => html`<th scope="col">${title}</th>`)}</tr></thead>
      <tbody>${children}</tbody>
    </table>
  </div>`;

export const Meter = ({ label, part, kind = "primary" }) => html`
  <div class="progress" role="progressbar" aria-label=${label}
       aria-valuenow=${Math.round(100 * part)}>
    <div class="progress-bar bg-${kind}" style=${{ width: `${100 * part}%` }} />
  </div>`;

// The title of a key or a folder, its buttons, and the tabs between its views.
export function Heading({ kind, path, tab, children }) {
  const parts = [{ name: "All keys", path: "" }, ...ancestors(path)];
  const last = parts.pop();
  const tabs = kind === "key" ? { key: "Value", "key-history": "History" }
    : { folder: "Contents", "folder-history": "History", "folder-size": "Size" };
  return html`
    <nav aria-label="Path"><ol class="breadcrumb">${parts.map((part) => html`
      <li class="breadcrumb-item">
        <a href=${link("folder", { path: part.path })}>${part.name}</a></li>`)}
    </ol></nav>
    <div class="toolbar"><h1 class="h4 name me-auto">${last.name}</h1>${children}</div>
    ${tab && html`<nav class="nav nav-underline border-bottom mb-3">
      ${Object.entries(tabs).map(([view, title]) => html`
        <a class="nav-link ${view === tab && "active"}" href=${link(view, { path })}
           aria-current=${view === tab && "page"}>${title}</a>`)}
    </nav>`}`;
}

// A modal question. `onConfirm` may be slow or fail. Without an `action`, it can only be closed.
// `footer` stands beside the buttons, and Enter in one of its fields confirms.
// `onConfirm` gets a signal that closing aborts.
export function Dialog(
  { title, action, kind = "primary", wide, footer, onConfirm, onClose, children },
) {
  const dialog = useRef(null);
  const [{ busy, error }, setState] = useState({});
  const [closed] = useState(() => new AbortController());
  useLayoutEffect(() => {
    const element = dialog.current;
    element.showModal();
    return () => {
      element.close();      // this returns the focus to where it was
      closed.abort();
    };
  }, []);
  async function confirm(event) {
    if (busy || event.detail > 1) return;     // a double click must not answer the next question
    setState({ busy: true });
    setState(await onConfirm(closed.signal).then(() => ({}), (error) => ({ error })));
  }
  function confirmOnEnter(event) {
    if (event.key !== "Enter" || event.isComposing || !event.target.matches("input")) return;
    event.preventDefault();
    if (!event.repeat) confirm(event);
  }
  return html`
    <dialog ref=${dialog} class="card shadow ${wide && "wide"}" aria-label=${title}
            onCancel=${onClose}>
      <h2 class="card-header h6 py-3">${title}</h2>
      <div class="card-body">${children}</div>
      ${error && html`<${Alert} kind="danger">${error.message}<//>`}
      <div class="card-footer toolbar justify-content-end m-0" onKeyDown=${confirmOnEnter}>
        ${footer}
        <${Button} onClick=${onClose} autofocus>Cancel<//>
        ${action && html`<${Button} kind=${kind} aria-disabled=${busy} onClick=${confirm}>
          ${busy && html`<span class="spinner-border spinner-border-sm" />`}${action}<//>`}
      </div>
    </dialog>`;
}
