// The frame of the page, and the view for the current URL.
//
// Views are Preact components, written with htm's templates so that they need no build step.
// Preact inserts every string as text, and the content security policy forbids any other way.
import { html, render, useEffect, useRef, useState } from "./vendor/libraries.js";
import { LOGIN_REFUSED, NO_QUORUM, isOutage, mayPass, read, session, useData } from "./api.js";
import { Clients } from "./clients.js";
import { Cluster } from "./cluster.js";
import { Folder } from "./folder.js";
import { History } from "./history.js";
import { EditKey, Key, NewKey } from "./key.js";
import { Leases, Locks } from "./leases.js";
import { Badge, Banner, Button, Empty, Icon } from "./parts.js";
import { currentRoute, leaving, link } from "./routes.js";
import { Search } from "./search.js";
import { Tree } from "./tree.js";
import { Usage } from "./usage.js";
import { WriteNotices } from "./writes.js";

const SECTIONS = {
  folder: "Keys", cluster: "Cluster", clients: "Clients", leases: "Leases", locks: "Locks",
};
// `kind` says whether a view's path is a key or a folder. Views without one have no tree.
const VIEWS = new Map(Object.entries({
  folder: { View: Folder, kind: "folder" },
  "folder-history": { View: History, kind: "folder" },
  "folder-size": { View: Usage, kind: "folder" },
  new: { View: NewKey, kind: "folder", writes: true },
  key: { View: Key, kind: "key" },
  "key-history": { View: History, kind: "key" },
  edit: { View: EditKey, kind: "key", writes: true },
  search: { View: Search, kind: "search" },
  cluster: { View: Cluster },
  clients: { View: Clients },
  leases: { View: Leases },
  locks: { View: Locks },
}));

const NotFound = () => html`
  <${Empty} icon="TriangleAlert" title="There is no such page"><a href="#/">Show the keys</a><//>`;
const ReadOnly = () => html`
  <${Empty} icon="Lock" title="This console is read-only">It was started with --read-only.<//>`;

function useRoute() {
  const [route, setRoute] = useState(currentRoute);
  useEffect(() => {
    addEventListener("hashchange", ({ oldURL }) => {
      if (leaving.unsaved && !confirm("Discard your changes?")) history.pushState(null, "", oldURL);
      else setRoute(currentRoute());
    });
    addEventListener("beforeunload", (event) => leaving.unsaved && event.preventDefault());
    setRoute(currentRoute());
  }, []);
  return route;
}

const systemIsDark = matchMedia("(prefers-color-scheme: dark)");

function applyTheme() {
  const theme = localStorage.getItem("theme") ?? (systemIsDark.matches ? "dark" : "light");
  document.documentElement.dataset.bsTheme = theme;
}

function switchTheme() {
  const dark = document.documentElement.dataset.bsTheme === "dark";
  localStorage.setItem("theme", dark ? "light" : "dark");
  applyTheme();
}

function focusSearch(event) {
  if (event.key !== "/" || event.target.closest("input, dialog, .code")) return;
  event.preventDefault();
  document.getElementById("search")?.focus();
}

const withCode = (text) => text.split("`").map((part, at) => (
  at % 2 ? html`<code>${part}</code>` : part));

const Alarm = ({ title, members, meaning, remedy }) => html`
  <${Banner} kind="danger" title="${title}${members.length ? ` on ${members.join(", ")}` : ""}.">
    ${meaning}<div class="small mt-1">${withCode(remedy)}</div><//>`;

// Returns the text and the kind of the badge that shows whether the store responds.
function connectionBadge(data, error, alarms) {
  if (isOutage(error)) return ["Disconnected", "danger"];
  if (error?.status === LOGIN_REFUSED) return ["Login refused", "danger"];
  if (data?.stale || error?.status === NO_QUORUM) return ["No quorum", "warning"];
  if (alarms.length) return ["Alarm", "danger"];
  if (error) return ["Refused", "warning"];
  return data ? ["Live", "success"] : ["Connecting", "secondary"];
}

function Header({ section, root, status, onSkip }) {
  const alarms = (status.data ?? status.previous)?.alarms ?? [];
  // The request for the status gives up sooner, so it is the first to notice an outage.
  const error = root.error ?? (mayPass(status.error) ? status.error : undefined);
  const [state, kind] = connectionBadge(root.data, error, alarms);
  const [endpoint, ...others] = session.endpoints;
  return html`
    <header>
      <button class="visually-hidden-focusable btn btn-sm btn-primary" onClick=${onSkip}>
        Skip to the content</button>
      <span class="brand"><img src="/static/icon.svg" alt="" />kvnode
        <span class="version" title="The version of this console">${session.version}</span></span>
      <nav class="nav me-auto" aria-label="Sections">
        ${Object.entries(SECTIONS).map(([view, title]) => html`
          <a class="nav-link" href=${link(view)} aria-current=${view === section && "page"}>
            ${title}</a>`)}
      </nav>
      <span class="text-body-secondary" title=${session.endpoints.join("\n")}>
        ${endpoint}${others.length > 0 && ` +${others.length}`}</span>
      ${session.user && html`<span><${Icon} name="User" /> ${session.user}</span>`}
      ${session.read_only && html`<${Badge} kind="warning">Read-only<//>`}
      <span role="status"><${Badge} kind=${kind}>${state}<//></span>
      <${Button} onClick=${switchTheme} aria-label="Switch between light and dark">
        <span class="in-light"><${Icon} name="Moon" /></span>
        <span class="in-dark"><${Icon} name="Sun" /></span><//>
    </header>
    ${isOutage(error) && html`
      <${Banner} kind="danger" title="Disconnected.">What you see may be out of date.
        <div class="small">${error.message}</div><//>`}
    ${error?.status === LOGIN_REFUSED && html`
      <${Banner} kind="danger" title="Login refused.">${error.message}<//>`}
    ${error?.status === NO_QUORUM && html`
      <${Banner} kind="warning" title="No quorum.">What you see may be out of date.
        <div class="small">${error.message}</div><//>`}
    ${!error && root.data?.stale && html`
      <${Banner} kind="warning" title="No quorum.">
        Keys and searches show one member's own data, which may be out of date.${" "}
        Changes, History, Size, Leases and Locks need a majority of the members.<//>`}
    <div class="alarms">${alarms.map((alarm) => html`<${Alarm} ...${alarm} />`)}</div>`;
}

function App() {
  const { view, fields } = useRoute();
  const { path = "" } = fields;
  const main = useRef(null);
  const { View, kind, writes } = VIEWS.get(view) ?? { View: NotFound };
  const page = `${view} ${path}`;
  const root = useData("folder", { path: "" });     // it also shows whether the store responds
  const status = useData("cluster", { scrape: view === "cluster" }, { backOff: false });
  useEffect(() => {
    document.title = `${path || SECTIONS[view] || "Keys"} · kvnode`;
    if (document.activeElement === document.body) main.current.focus();
  }, [page]);
  return html`
    <${Header} section=${kind ? "folder" : view} root=${root} status=${status}
               onSkip=${() => main.current.focus()} />
    <${WriteNotices} />
    <div class="panes">
      ${kind && html`<${Tree} root=${root} selected=${{ path, link: link(kind, { path }) }} />`}
      <main key=${page} ref=${main} tabindex="-1">
        <${writes && session.read_only ? ReadOnly : View} ...${fields} ...${{ kind, status }} />
      </main>
    </div>`;
}

applyTheme();
systemIsDark.addEventListener("change", applyTheme);
addEventListener("keydown", focusSearch);
Object.assign(session, await read("session"));
render(html`<${App} />`, document.body);
