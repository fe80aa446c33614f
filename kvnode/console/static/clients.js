// The store's load, as `kvnode top` shows it: by client, user, address, prefix or key.
import { html } from "./vendor/libraries.js";
import { useData } from "./api.js";
import {
  Alert, Badge, Button, Empty, Loaded, Meter, None, Table, duration, number, size,
} from "./parts.js";
import { go, link } from "./routes.js";

const rate = (value) => number(+value.toFixed(value < 10 ? 1 : 0));
const TABS = { client: "Client", user: "User", address: "Address", prefix: "Prefix", key: "Key" };
const DEPTHS = ["1", "2", "3", "4", "5"];
const COLUMNS = {
  connections: { title: "Connections", format: number },
  reads: { title: "Reads/s", format: rate },
  writes: { title: "Writes/s", format: rate },
  errors: { title: "Errors/s", format: rate },
  bytes: { title: "Bytes/s", format: size },
  work: { title: "Work/s", format: rate },
  watches: { title: "Watches", format: number },
  watch_lag: { title: "Lag", format: number },
  leases: { title: "Leases", format: number },
};
const KEY_COLUMNS = ["reads", "writes", "bytes"];

export function Clients({ by = "client", sort, depth }) {
  const query = { by, sort, depth };
  return html`
    <h1 class="h4 mb-2">Sources of load</h1>
    <nav class="nav nav-underline border-bottom mb-3" aria-label="Group by">
      ${Object.entries(TABS).map(([tab, title]) => html`
        <a class="nav-link ${tab === by && "active"}" href=${link("clients", { by: tab })}
           aria-current=${tab === by && "page"}>${title}</a>`)}
    </nav>
    <${Loaded} from=${useData("clients", query)}>${(load) => (load.supported ? html`
      ${load.members.map(({ name, problem }) => problem && html`
        <${Alert}><strong>The load on ${name} is missing:</strong> ${problem}<//>`)}
      ${load.limits.length > 0 && html`<${Limits} limits=${load.limits} />`}
      <${Load} query=${query} ...${load} />` : html`
      <${Empty} icon="User" title="This store does not report its clients">
        That needs kvnode. etcd does not count by client.<//>`)}<//>`;
}

const Limits = ({ limits }) => html`
  <section aria-label="Limits">
    <${Table} stacked head=${["Limit", "Rate", "Ends in", "Waiting", "Refused", "In force on"]}>
      ${limits.map((limit) => html`
        <tr>
          <td class="name">${limit.user ? `user ${limit.user}` : `address ${limit.address}`}</td>
          <td data-title="Rate">${number(limit.rate)}/s for each gateway</td>
          <td data-title="Ends in">${duration(limit.seconds_left)}</td>
          <td data-title="Waiting">${number(limit.waiting)}</td>
          <td data-title="Refused">${number(limit.refused)}</td>
          <td data-title="In force on">${limit.members.join(", ")}${" "}
            ${limit.missing.length > 0 && html`
              <${Badge} kind="warning">Not on ${limit.missing.join(", ")}<//>`}</td>
        </tr>`)}<//>
  </section>`;

function Load({ query, rows, unlisted, notes, members, console_name: consoleName }) {
  const { by, sort, depth = "2" } = query;
  if (!rows.length) {
    const incomplete = members.filter(({ problem }) => problem);
    return html`<${None} of=${{ incomplete }} icon="Timer" title="No load">
      Nothing was counted in the last few seconds.<//>`;
  }
  const isSampled = by === "prefix" || by === "key";
  const columns = isSampled ? KEY_COLUMNS : Object.keys(COLUMNS);
  const totals = columns.map((column) => rows.reduce((sum, row) => sum + row[column], 0));
  const heading = (column) => html`
    <a href=${link("clients", { ...query, sort: column !== sort && column })}
       aria-current=${column === sort}>${COLUMNS[column].title}${column === sort && " ↓"}</a>`;
  return html`
    <div class="toolbar small text-body-secondary">
      <span class="me-auto">
        ${isSampled ? "These rates are estimated from samples of the last 5 to 10 seconds."
          : "Rates cover the last 5 to 10 seconds on all members. A watch's lag is in revisions."}
        ${by !== "client" && " They include this console's own requests."}
        ${!sort && " Rows that stand out come first, and then the busiest."}</span>
      ${by === "prefix" && html`Depth<div class="btn-group">${DEPTHS.map((choice) => html`
        <${Button} onClick=${() => go("clients", { ...query, depth: choice })}
                   aria-pressed=${choice === depth}>${choice}<//>`)}</div>`}
    </div>
    <section class="load" aria-label="Load">
      <${Table} head=${[TABS[by], ...columns.map(heading)]}>${rows.map((row) => html`
        <tr key=${JSON.stringify([row.key, row.user, row.address, row.name])}>
          <td>${isSampled ? html`<span class="name">${row.key}</span>` : html`
            <${Client} ...${row} isConsole=${row.name === consoleName} />`}</td>
          ${columns.map((column, at) => html`
            <${Figure} ...${COLUMNS[column]} value=${row[column]} total=${totals[at]} />`)}
        </tr>`)}<//>
    </section>
    <p class="form-text">${unlisted > 0 && `And ${number(unlisted)} more. `}
      ${!isSampled && notes.map((note) => `${note.replaceAll("`", "")} `)}
      To slow a client down, run <code>kvnode limit set address IP --rate 10</code>.</p>`;
}

const Figure = ({ title, format, value, total }) => html`
  <td class="figure-cell ${!value && "text-body-tertiary"}">${format(value)}
    <${Meter} label="Share of ${title}" part=${value && value / total} /></td>`;

function Client({ user, address, name, limited, isConsole }) {
  const [first = "(none)", ...others] = [address, user && `user ${user}`, name].filter(Boolean);
  return html`
    <span class="name fw-semibold me-2">${first}</span>
    ${isConsole && html`<${Badge} kind="info">Console<//> `}
    ${limited && html`<${Badge} kind="warning">Limited<//>`}
    <div class="name small text-body-secondary">${others.join(" · ")}</div>`;
}
