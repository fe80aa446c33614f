// Leases with their keys, and locks with their holder and waiters.
import { html } from "./vendor/libraries.js";
import { useData } from "./api.js";
import {
  Badge, Button, KeyLink, Loaded, Meter, None, Table, counted, duration, number,
} from "./parts.js";
import { link } from "./routes.js";

const LeaseLink = ({ id, children }) => html`
  <a class=${!children && "font-monospace"} href=${link("leases", { id })}>${children ?? id}</a>`;

function LeaseKeys({ id, keys, count, has_unreadable_keys: hasUnreadable }) {
  const note = hasUnreadable ? "Keys that you may not read" : !count && "None";
  return html`
    ${keys.map((path) => html`<div><${KeyLink} path=${path} /></div>`)}
    ${count > keys.length && html`
      <${LeaseLink} id=${id}>and ${number(count - keys.length)} more<//>`}
    <div class="text-body-secondary">${note}</div>`;
}

export function Leases({ id, skip }) {
  const found = useData("leases", { id, skip });
  const none = skip ? "No further leases" : "No leases";
  return html`
    <h1 class="h4 mb-3">${id ? `Lease ${id}` : "Leases"}</h1>
    <${Loaded} from=${found}>${({ leases, count, next }) => html`
      ${leases.length ? html`
        <${Table} stacked head=${["Lease", "Time left", "Keys"]}>${leases.map((lease) => html`
          <tr key=${lease.id}>
            <td><${LeaseLink} id=${lease.id} /></td>
            <td><div class="small mb-1">
                ${duration(Math.max(lease.ttl, 0))} of ${duration(lease.granted)}</div>
              <${Meter} label="Time left" part=${lease.ttl / lease.granted} /></td>
            <td class="lease-keys"><${LeaseKeys} ...${lease} /></td>
          </tr>`)}<//>` : html`
        <${None} of=${found.data} icon="Timer" title=${id ? "This lease has ended" : none}>
          A lease deletes its keys when its client stops renewing it.<//>`}
      <div class="toolbar">
        ${!id && count > 0 && html`
          <span class="text-body-secondary me-auto">${counted(count, "lease")}</span>`}
        ${(id || skip) && html`
          <${Button} href=${link("leases")}>${id ? "All leases" : "First page"}<//>`}
        ${next && html`<${Button} href=${link("leases", { skip: next })}>Next page<//>`}
      </div>`}<//>`;
}

export function Locks() {
  const found = useData("locks");
  return html`
    <h1 class="h4 mb-3">Locks and elections</h1>
    <${Loaded} from=${found}>${({ locks }) => html`
      ${locks.map(({ name, count, queue }) => html`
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
        </section>`)}
      ${!locks.length && html`<${None} of=${found.data} icon="Lock" title="No lock is held">
        Locks and elections appear here with their holder and their waiters.<//>`}`}<//>`;
}
