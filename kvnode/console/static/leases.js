// Leases with their keys, and locks with their holder and waiters.
import { html } from "./vendor/libraries.js";
import { useData } from "./api.js";
import {
  Badge, Button, KeyLink, Loaded, Meter, None, Table, counted, duration, number,
} from "./parts.js";
import { link } from "./routes.js";

const LeaseLink = ({ id }) => html`
  <a class="font-monospace" href=${link("leases", { id })}>${id}</a>`;

const More = ({ count, href }) => count > 0 && html`<a href=${href}>and ${number(count)} more</a>`;

// In the list of all leases, "more" opens the lease. On its own page, it goes on to the next keys.
function LeaseKeys({ id, keys, count, more, has_unreadable_keys: hasUnreadable, isAlone }) {
  const note = hasUnreadable ? "Keys that you may not read" : !count && "None";
  return html`
    ${keys.map((path) => html`<div><${KeyLink} path=${path} /></div>`)}
    <${More} count=${more} href=${link("leases", { id, skip: isAlone && count - more })} />
    <div class="text-body-secondary">${note}</div>`;
}

const Lease = (lease) => html`
  <tr>
    <td><${LeaseLink} id=${lease.id} /></td>
    ${lease.granted ? html`
      <td><div class="small mb-1">
          ${duration(Math.max(lease.ttl, 0))} of ${duration(lease.granted)}</div>
        <${Meter} label="Time left" part=${lease.ttl / lease.granted} /></td>
      <td class="lease-keys"><${LeaseKeys} ...${lease} /></td>` : html`
      <td class="text-body-secondary" colspan="2">Has just ended</td>`}
  </tr>`;

export function Leases({ id, skip }) {
  const found = useData("leases", { id, skip });
  const none = skip ? "No further leases" : "No leases";
  return html`
    <h1 class="h4 mb-3">${id ? `Lease ${found.data?.leases[0]?.id ?? id}` : "Leases"}</h1>
    <${Loaded} from=${found}>${({ leases, count, next }) => html`
      ${leases.length ? html`
        <${Table} stacked head=${["Lease", "Time left", "Keys"]}>${leases.map((lease) => html`
          <${Lease} key=${lease.id} ...${lease} isAlone=${Boolean(id)} />`)}<//>` : html`
        <${None} of=${found.data} icon="Timer" title=${id ? "This lease has ended" : none}>
          A lease deletes its keys when its client stops renewing it.<//>`}
      <div class="toolbar">
        ${!id && count > 0 && html`
          <span class="text-body-secondary me-auto">${counted(count, "lease")}</span>`}
        ${skip && html`<${Button} href=${link("leases", { id })}>First page<//>`}
        ${id && html`<${Button} href=${link("leases")}>All leases<//>`}
        ${next && html`<${Button} href=${link("leases", { skip: next })}>Next page<//>`}
      </div>`}<//>`;
}

export function Locks() {
  const found = useData("locks");
  return html`
    <h1 class="h4 mb-3">Locks and elections</h1>
    <${Loaded} from=${found}>${({ locks, revision }) => html`
      ${locks.map(({ name, path, count, queue }) => html`
        <section key=${name} class="lock" aria-label=${name}>
          <div class="toolbar"><h2 class="h6 name m-0">${name}</h2>
            <span class="text-body-secondary">${number(count - 1)} waiting</span></div>
          <${Table} stacked head=${["Place", "Key", "Lease", "Value", "Since revision"]}>
            ${queue.map((entry, at) => html`
            <tr key=${entry.path}>
              <td><${Badge} kind=${at ? "secondary" : "success"}>
                ${at ? `Waiter ${at}` : "Holder"}<//></td>
              <td><${KeyLink} path=${entry.path} /></td>
              <td data-title="Lease">${entry.lease && html`<${LeaseLink} id=${entry.lease} />`}</td>
              <td data-title="Value" class="name">${entry.value}</td>
              <td data-title="Since revision">${entry.created}</td>
            </tr>`)}<//>
          <p><${More} count=${count - queue.length} href=${link("folder", { path })} /></p>
        </section>`)}
      ${!locks.length && html`<${None} of=${found.data} icon="Lock" title="No lock is held">
        Locks and elections appear here with their holder and their waiters.<//>`}
      ${revision > 0 && html`<p class="form-text">As of revision ${revision}.</p>`}`}<//>`;
}
