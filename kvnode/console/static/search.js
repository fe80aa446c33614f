// Searches by prefix and by substring. A scan is many short requests, so it can be stopped.
import { html, useEffect, useState } from "./vendor/libraries.js";
import { read } from "./api.js";
import { EntryTable } from "./folder.js";
import { Alert, Button, Incomplete, Meter, None, counted, number } from "./parts.js";
import { go, link } from "./routes.js";

const PAGE = 100;

export function Search({ prefix = "", text = "", values }) {
  const [run, setRun] = useState(0);
  function submit(event) {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData(event.target));
    if (link("search", fields) === link("search", { prefix, text, values })) setRun(run + 1);
    else go("search", fields);
  }
  const field = (label, name, value) => html`
    <label class="flex-grow-1">${label}
      <input key=${value} name=${name} defaultValue=${value} autocomplete="off"
             class="form-control form-control-sm font-monospace mt-1" /></label>`;
  return html`
    <h1 class="h4 mb-3">Search</h1>
    <form class="toolbar align-items-end mb-4" onSubmit=${submit}>
      ${field("Key starts with", "prefix", prefix)}${field("Contains", "text", text)}
      <label class="form-check mx-2">
        <input class="form-check-input" type="checkbox" name="values" value="true"
               key=${values} defaultChecked=${Boolean(values)} />Also in values</label>
      <${Button} type="submit" kind="primary" icon="Search">Search<//>
    </form>
    <${Scan} key=${JSON.stringify([prefix, text, values, run])}
             query=${{ prefix, text, values }} />`;
}

function Scan({ query }) {
  // `next` is null at the end. The scan pauses when it has found `wanted` keys.
  const [scan, setScan] = useState({ matches: [], scanned: 0, next: "", wanted: PAGE });
  const { matches, scanned, total, next, wanted, error } = scan;
  const running = next !== null && matches.length < wanted;
  useEffect(() => {
    if (!running) return;
    const stop = new AbortController();
    const update = (fields) => stop.signal.aborted || setScan({ ...scan, ...fields });
    read("search", { ...query, start: next }, stop.signal).then((step) => update({
      matches: [...matches, ...step.matches], scanned: scanned + step.scanned,
      total: scanned + step.remaining, next: step.next, incomplete: step.incomplete,
    }), (error) => update({ error, wanted: 0 }));
    return () => stop.abort();
  }, [scan]);
  const found = counted(matches.length, "key");
  const toggle = () => setScan(
    { ...scan, error: null, wanted: running ? 0 : matches.length + PAGE });
  return html`
    ${error && html`<${Alert} kind="danger">${error.message}<//>`}
    <${Incomplete} of=${scan} />
    <div class="toolbar">
      <span class="me-auto" role="status">${total === undefined ? running && "Searching…"
        : `Found ${found}. Scanned ${number(scanned)} of ${number(total)}.`}</span>
      ${next !== null && html`<${Button} onClick=${toggle}>${running ? "Cancel" : "Continue"}<//>`}
    </div>
    ${next !== null && html`
      <div class="mb-3"><${Meter} label="Scanned" part=${total ? scanned / total : 0} /></div>`}
    ${matches.length
      ? html`<${EntryTable} folder="" entries=${matches} values=${Boolean(query.values)} />`
      : next === null && html`<${None} of=${scan} icon="Search" title="No key matches">
          Try a shorter prefix or text.<//>`}`;
}
