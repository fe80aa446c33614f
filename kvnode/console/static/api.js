// Calls the server (server.py), and keeps what a view shows up to date.
import { useEffect, useState } from "./vendor/libraries.js";

export const TOKEN = new URLSearchParams(location.search).get("token");
const POLL_MS = 1000;
const POLL_MS_MAX = 10_000;
export const SERVER_GONE = 0;
const OLD_TOKEN = 401;
// failures.py chooses among these.
export const FORBIDDEN = 403;
export const PARTLY_WRITTEN = 409;
export const NO_QUORUM = 424;
const UNAVAILABLE = 503;
export const UNKNOWN_OUTCOME = 504;
export const LOGIN_REFUSED = 511;

// It gets a "write" when there is news of a write.
export const events = new EventTarget();
// The user, the endpoints, the version and `read_only`. app.js fills it in before the first view.
export const session = {};
// The highest revision that the page has read. A write that it sends now can only get a higher one.
export let newestRevision = 0;

async function send(name, query, options) {
  const fields = Object.entries({ ...query, token: TOKEN }).filter(([, value]) => value != null);
  const response = await fetch(`/api/${name}?${new URLSearchParams(fields)}`, options).catch(() => {
    const message = "The console does not respond. Run kvnode ui again, and open the new address.";
    throw Object.assign(new Error(message), { status: SERVER_GONE });
  });
  if (response.ok) return response;
  throw Object.assign(new Error(await response.text()), { status: response.status });
}

export async function read(name, query, signal) {
  const response = await (await send(name, query, { signal })).json();
  newestRevision = Math.max(newestRevision, response.revision ?? 0);
  return response;
}

export async function readFile(name, query) {
  return (await send(name, query)).blob();
}

export async function post(name, fields, query) {
  return (await send(name, query, { method: "POST", body: JSON.stringify(fields) })).json();
}

export const isOutage = (error) => [SERVER_GONE, OLD_TOKEN, UNAVAILABLE].includes(error?.status);
export const mayPass = (error) => isOutage(error) || error?.status === NO_QUORUM;

// Waits, but only until there is news of a write. A hidden tab waits until it is shown.
function pause(ms) {
  const done = new AbortController();
  const { signal } = done;
  return new Promise((resolve) => {
    const wake = () => document.hidden || resolve();
    setTimeout(wake, ms);
    events.addEventListener("write", wake, { signal });
    document.addEventListener("visibilitychange", wake, { signal });
  }).then(() => done.abort());
}

// Returns {data, error} for a request. Both are undefined while it loads. With `live`, it repeats
// the request for as long as the component exists, and otherwise until an outage has passed.
// During an outage, only keys stay on the page. They are the responses that can be `stale`.
// While a changed request loads, `previous` is the data of the one before.
// With `skip`, it sends nothing.
export function useData(name, query = {}, { live = true, backOff = true, skip = false } = {}) {
  const id = JSON.stringify([name, query]);
  const [state, setState] = useState({});
  useEffect(() => {
    if (skip) return undefined;
    const stop = new AbortController();
    (async () => {
      let data;
      let since;
      let repeats;
      do {
        repeats = live;
        const started = performance.now();
        let backOffMs = 0;
        try {
          const known = { since, compacted: data?.compacted };
          const response = await read(name, { ...query, ...known }, stop.signal);
          if (stop.signal.aborted) return;
          since = response.stale ? undefined : response.revision;
          if (backOff) backOffMs = Math.min(3 * (performance.now() - started), POLL_MS_MAX);
          data = response.unchanged ? { ...data, revision: response.revision } : response;
          setState({ id, data });
        } catch (error) {
          if (stop.signal.aborted) return;
          since = undefined;
          repeats ||= mayPass(error);
          if (!mayPass(error) || data?.stale === undefined) data = undefined;
          setState({ id, error, data });
        }
        // A slow request is repeated less often, so that the console is no burden on the store.
        await pause(Math.max(POLL_MS, backOffMs));
      } while (repeats && !stop.signal.aborted);
    })();
    return () => stop.abort();
  }, [id, skip]);
  return state.id === id ? state : { previous: state.data };
}
