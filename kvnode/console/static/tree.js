// The tree of folders beside the views of keys. Each open folder loads and updates itself.
import { html, useEffect, useState } from "./vendor/libraries.js";
import { useData } from "./api.js";
import { Icon, Spinner, number } from "./parts.js";
import { go, link } from "./routes.js";

export const isFolder = (entry) => "count" in entry;
export const linkTo = (entry) => link(isFolder(entry) ? "folder" : "key", { path: entry.path });
// A key may have the same name as the folder that it is in.
export const nameIn = (folder, entry) => entry.path.slice(folder.length) || "(no name)";

// `root` is the request for the top level. `selected` is the link of the current key or folder.
export function Tree({ root, selected }) {
  function search(event) {
    event.preventDefault();
    const text = event.target.elements.text.value;
    go("search", text.startsWith("/") ? { prefix: text } : { text });
  }
  return html`
    <aside>
      <form role="search" onSubmit=${search}>
        <${Icon} name="Search" />
        <input id="search" name="text" type="search" class="form-control form-control-sm"
               aria-label="Search keys" placeholder="Search text or /prefix" autocomplete="off" />
      </form>
      <div role="tree" aria-label="Keys" onKeyDown=${moveFocus}>
        <${Entries} folder="" from=${root} level=${1} first selected=${selected} />
      </div>
    </aside>`;
}

function Page({ folder, start, ...rest }) {
  const from = useData("folder", { path: folder, start });
  return html`<${Entries} folder=${folder} from=${from} ...${rest} />`;
}

function whyEmpty(data, error) {
  if (data) return data.incomplete.length ? "No readable keys" : "No keys";
  return error ? "Not available" : html`<${Spinner} />`;
}

function Entries({ folder, from, level, first, selected }) {
  const [more, setMore] = useState(false);
  const data = from.data ?? from.previous;
  const style = { "--level": level };
  if (!data?.entries.length) {
    return html`<div class="tree-note" style=${style}>${whyEmpty(data, from.error)}</div>`;
  }
  return html`
    ${data.entries.map((entry, at) => html`
      <${Entry} key=${linkTo(entry)} alone=${data.entries.length === 1} tabStop=${first && !at}
                ...${{ folder, entry, level, selected }} />`)}
    ${data.next && (more
      ? html`<${Page} start=${data.next} ...${{ folder, level, selected }} />`
      : html`<button role="treeitem" class="text-primary-emphasis" aria-level=${level} tabindex="-1"
                     style=${style} onClick=${(event) => {
                       event.target.previousElementSibling.focus();
                       setMore(true);
                     }}><span class="toggle" />Show more</button>`)}`;
}

function Entry({ folder, entry, level, alone, tabStop, selected }) {
  const expands = isFolder(entry);
  const leadsToSelection = expands && selected.path.startsWith(entry.path);
  const [open, setOpen] = useState(expands && alone && level === 1);
  useEffect(() => {
    if (leadsToSelection) setOpen(true);
  }, [leadsToSelection && selected.path]);
  function toggle(event) {
    event.preventDefault();
    setOpen(!open);
  }
  return html`
    <a role="treeitem" href=${linkTo(entry)} style=${{ "--level": level }}
       tabindex=${tabStop ? 0 : -1}
       aria-level=${level} aria-expanded=${expands ? open : undefined} title=${entry.path}
       aria-selected=${linkTo(entry) === selected.link}>
      <span class="toggle" onClick=${expands ? toggle : undefined}>
        ${expands && html`<${Icon} name="ChevronRight" />`}</span>
      <${Icon} name=${expands ? "Folder" : "FileText"} />
      <span class="label">${nameIn(folder, entry)}</span>
      ${expands && html`<span class="count">${number(entry.count)}</span>`}
    </a>
    ${open && html`<${Page} folder=${entry.path} level=${level + 1} selected=${selected} />`}`;
}

// Handles the keyboard in a tree view, as in the ARIA Authoring Practices.
function moveFocus(event) {
  const items = [...event.currentTarget.querySelectorAll("[role=treeitem]")];
  const item = event.target;
  const at = items.indexOf(item);
  const level = (element) => Number(element.getAttribute("aria-level"));
  const expanded = item.getAttribute("aria-expanded");
  const toggle = item.querySelector(".toggle");
  const moves = {
    ArrowDown: () => items[at + 1]?.focus(),
    ArrowUp: () => items[at - 1]?.focus(),
    Home: () => items[0].focus(),
    End: () => items.at(-1).focus(),
    ArrowRight() {
      if (expanded === "false") toggle.click();
      else if (expanded === "true") items[at + 1]?.focus();
    },
    ArrowLeft() {
      if (expanded === "true") toggle.click();
      else items.slice(0, at).findLast((earlier) => level(earlier) < level(item))?.focus();
    },
  };
  if (at < 0 || event.altKey || !moves[event.key]) return;
  event.preventDefault();
  moves[event.key]();
}
