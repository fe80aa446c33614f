// The cluster: its members and last backup, and charts of its requests.
import { html, uPlot, useLayoutEffect, useRef } from "./vendor/libraries.js";
import { session } from "./api.js";
import { Alert, Badge, Loaded, Meter, Table, counted, duration, number, size } from "./parts.js";

const CHART_SECONDS_MIN = 30;
const STEP_SECONDS = 1e-4;     // uPlot needs distinct times
const NEARLY_FULL = 0.8;
// These colours are readable in the light and in the dark theme.
const COLORS = ["#3b82f6", "#e8890c", "#e5384f"];
const GRAY = "#7d868f";
const timeRange = (first, last) => [Math.min(first, last - CHART_SECONDS_MIN), last];
const responds = (member) => member.state === "up";

export function Cluster({ status }) {
  return html`
    <h1 class="h4 mb-3">Cluster</h1>
    <${Loaded} from=${status}>${(cluster) => html`
      <${LostEndpoints} ...${cluster} />
      <${Overview} ...${cluster} />
      <${Table} head=${["Member", "Role", "Address", "Version", "Lag", "Database and quota"]}>
        ${cluster.members.map((member) => html`<${Member} key=${member.id} ...${member} />`)}
      <//>
      <${Uncharted} ...${cluster} />
      ${cluster.charts && html`
        <div class="tiles charts">
          <${Chart} title="Requests per second" points=${cluster.points}
                    series=${["reads", "writes", "errors"]} />
          <${Chart} title="Latency in ms" points=${cluster.points} series=${["p50", "p99"]} />
        </div>`}`}<//>`;
}

// Only this view follows the list of members. The others use the endpoints.
function LostEndpoints({ members }) {
  const urls = members.filter(responds).map(({ url }) => url);
  return urls.length > 0 && !urls.some((url) => session.endpoints.includes(url)) && html`
    <${Alert}><strong>No member responds at the console's endpoints.</strong> For the other views,
      ${" "}run <code>kvnode ui</code> again with <code>--endpoints ${urls.join()}</code>.<//>`;
}

// Each member counts only the requests that it serves.
function Uncharted({ members, charts }) {
  const missing = members.filter((member) => member.why_no_metrics);
  return missing.length > 0 && html`
    <${Alert} kind="info">
      <strong>${charts ? "The charts are partial." : "There are no charts."}</strong>
      ${" "}The requests to these members can't be counted:
      ${missing.map(({ name, id, why_no_metrics: why }) => html`<div>${name || id}: ${why}</div>`)}
    <//>`;
}

// Returns a text such as "2 of 3 up", or with a noun "2 of 3 voters up".
function upCount(members, noun) {
  const count = (state) => members.filter((member) => member.state === state).length;
  const amount = (count) => (noun ? counted(count, noun) : count);
  if (!count("not asked")) return `${count("up")} of ${amount(members.length)} up`;
  return ["up", "unreachable", "not asked"].filter(count)
    .map((state) => `${amount(count(state))} ${state}`).join(", ");
}

// Learners are counted apart, because the quorum does not depend on them.
function memberCount(members) {
  const learners = members.filter(({ learner }) => learner);
  if (!learners.length) return upCount(members);
  return html`
    ${upCount(members.filter(({ learner }) => !learner), "voter")}${" "}
    <div class="fs-6 text-body-secondary">${upCount(learners, "learner")}</div>`;
}

function Overview({ members, term, revision, alarms, backup_age: backupAge }) {
  const none = members.every(responds) ? "None" : "None known";
  const tiles = {
    Members: memberCount(members),
    Leader: members.find((member) => member.leader)?.name ?? none,
    Revision: revision ?? "Unknown",
    "Raft term": term ?? "Unknown",
    Alarms: alarms.length || none,
    "Last backup": backupAge === null ? "None known" : `${duration(backupAge)} ago`,
  };
  return html`<dl class="tiles">${Object.entries(tiles).map(([name, value]) => html`
    <div class="card card-body"><dt>${name}</dt><dd class="fs-5">${value}</dd></div>`)}</dl>`;
}

// Returns the text and the kind of each of a member's badges.
function roleBadges(member) {
  const learner = member.learner ? [["Learner", "secondary"]] : [];
  if (member.state === "unreachable") return [...learner, ["Unreachable", "danger"]];
  if (member.state === "not asked") return [...learner, ["Not asked", "secondary"]];
  if (!member.has_leader) return [...learner, ["No leader", "warning"]];
  if (member.leader) return [["Leader", "success"]];
  return member.learner ? learner : [["Follower", "secondary"]];
}

// Without the leader's answer, there is nothing to compare a member with.
const lagText = (lag) => (
  lag === null ? "Unknown" : `${number(lag)} ${lag === 1 ? "entry" : "entries"}`);

function Member(member) {
  const { name, id, url, version, lag, problem } = member;
  return html`
    <tr>
      <td><div class="fw-semibold">${name || "Not started"}</div>
        <div class="small font-monospace text-body-secondary">${id}</div></td>
      <td>${roleBadges(member).map(([role, kind]) => html`
        <${Badge} kind=${kind}>${role}<//>${" "}`)}</td>
      <td>${url}</td>
      ${responds(member) ? html`
        <td>${version}</td>
        <td>${lagText(lag)}</td>
        <td><${Space} ...${member} /></td>` : html`
        <td colspan="3" class="small text-wrap text-body-secondary">${problem}</td>`}
    </tr>`;
}

function Space({ used, size: fileSize, quota, quota_counts_file: countsFile }) {
  const charged = countsFile ? fileSize : used;
  const other = countsFile
    ? `${size(used)} after a defragmentation` : `${size(fileSize)} on disk`;
  return html`
    <div class="small mb-1">${size(charged)} used${quota > 0 && ` of ${size(quota)}`}
      <span class="text-body-secondary">, ${other}</span></div>
    ${quota > 0 && html`
      <${Meter} label="Quota used" part=${Math.min(charged / quota, 1)}
                kind=${charged / quota > NEARLY_FULL ? "danger" : "primary"} />`}`;
}

function Chart({ title, points, series }) {
  const place = useRef(null);
  const chart = useRef(null);
  useLayoutEffect(() => {
    const lines = { stroke: `${GRAY}40`, width: 1 };
    const axis = { stroke: GRAY, grid: lines, ticks: lines };
    const clock = (seconds) => new Date(1000 * seconds).toLocaleTimeString("en-GB");
    // Without a cursor, the legend shows the newest point.
    const legend = (format) => (plot, value, line, at) => {
      const shown = at === null ? plot.data[line]?.at(-1) : value;
      return shown == null ? "–" : format(shown);
    };
    chart.current = new uPlot({
      width: place.current.clientWidth, height: 220, padding: [12, 28, 0, 0],
      cursor: { drag: { x: false } },
      axes: [{ ...axis, space: 90, size: 32, values: (_, times) => times.map(clock) },
             { ...axis, size: 56 }],
      scales: {
        x: { range: (_, first, last) => timeRange(first ?? Infinity, last ?? Date.now() / 1000) },
        y: { range: (_, low, high) => [0, 1.1 * high || 1] },
      },
      series: [{ label: "time", value: legend(clock) }, ...series.map((label, at) => ({
        label, stroke: COLORS[at], fill: `${COLORS[at]}18`, width: 2, points: { show: false },
        value: legend((value) => number(+value.toPrecision(3))),
      }))],
    }, [[], ...series.map(() => [])], place.current);
    const observer = new ResizeObserver(([{ contentRect: { width } }]) => (
      chart.current.setSize({ width, height: chart.current.height })));
    observer.observe(place.current);
    return () => {
      observer.disconnect();
      chart.current.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    // A point is the average since the one before. A slope would show a climb that never happened.
    const steps = points.slice(1).flatMap((point, at) => (
      [{ ...point, time: points[at].time + STEP_SECONDS }, point]));
    chart.current.setData(["time", ...series].map((name) => steps.map((point) => point[name])));
  }, [points]);
  return html`
    <section class="card card-body" aria-label=${title}>
      <h2 class="h6">${title}</h2><div ref=${place} />
    </section>`;
}
