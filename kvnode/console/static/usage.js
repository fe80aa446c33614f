// What fills a folder, as `kvnode du` shows it. Measuring reads every value, so it is not repeated.
import { html, useState } from "./vendor/libraries.js";
import { useData } from "./api.js";
import { Alert, Button, Heading, Loaded, Meter, Table, number, size } from "./parts.js";
import { link } from "./routes.js";

const bytes = (row) => row.live_bytes + row.history_bytes;

export function Usage({ path = "" }) {
  const [run, setRun] = useState(0);
  const found = useData("usage", { path, run }, { live: false });
  return html`
    <${Heading} kind="folder" path=${path} tab="folder-size">
      <${Button} onClick=${() => setRun(run + 1)}>Measure again<//>
    <//>
    <${Loaded} from=${found}>${({ total, folders, ...usage }) => {
      const rows = (title, rows, view) => rows.length > 0 && html`
        <${Rows} ...${{ title, rows, view, total }} folder=${path} />`;
      const unlisted = usage.folder_count - folders.length;
      return html`
        ${!usage.has_history && html`
          <${Alert}>Compactions kept removing the history, so only live keys are counted.<//>`}
        <dl class="tiles">${Object.entries(figures(total)).map(([name, figure]) => html`
          <div class="card card-body"><dt>${name}</dt><dd class="fs-5">${figure}</dd></div>`)}</dl>
        ${rows("Largest folders", folders, "folder-size")}
        ${unlisted > 0 && html`<p class="form-text">And ${number(unlisted)} more.</p>`}
        ${rows("Largest keys", usage.largest, "key-history")}
        ${rows("Most often written keys", usage.most_written, "key-history")}
        <p class="form-text">Measured at revision ${usage.revision}. History is what a compaction
          would free. Writes are counted since the last compaction.</p>`;
    }}<//>`;
}

const figures = (row) => ({
  Keys: number(row.keys), Live: size(row.live_bytes), History: size(row.history_bytes),
  Writes: number(row.writes),
});

const Rows = ({ title, rows, view, total, folder }) => html`
  <section aria-label=${title}>
    <h2 class="h6">${title}</h2>
    <${Table} stacked head=${["Name", ...Object.keys(figures(total))]}>${rows.map((row) => html`
      <tr key=${row.path}>
        <td><a class="name d-block mb-1" href=${link(view, { path: row.path })}>
          ${row.path.slice(folder.length) || row.path}</a>
          <${Meter} label="Share of the bytes" part=${bytes(row) / bytes(total)} /></td>
        ${Object.entries(figures(row)).map(([name, figure]) => html`
          <td class="figure-cell" data-title=${name}>${figure}</td>`)}
      </tr>`)}<//>
  </section>`;
