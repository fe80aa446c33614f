// Calls the server (server.py), and keeps what a view shows up to date.
import { useEffect, useState } from "./vendor/libraries.js";

const TOKEN = new URLSearchParams(location.search).get("token");
const POLL_MS = 1000;
const POLL_MS_MAX = 10_000;
const SERVER_GONE = 0;
const OLD_TOKEN = 401;
const UNAVAILABLE = 503;

// It gets a "write" after each write, with the response as its `detail`.
export const events = new EventTarget();
// The user, the endpoints, the version and `read_only`. app.js fills it in before the first view.
export const session = {};

async function send(name, query, options) {
  const fields = Object.entries({ ...query, token: TOKEN }).filter(([, value]) => value != null);
  const response = await fetch(`/api/${name}?${new URLSearchParams(fields)}`, options).catch(() => {
    const message = "The console does not respond. Run kvnode ui again, and open the new address."
      + (options?.writes ? " Then check whether the change was made." : "");
    throw Object.assign(new Error(message), { status: SERVER_GONE });
  });
  if (response.ok) return response;
  throw Object.assign(new Error(await response.text()), { status: response.status });
}

export async function read(name, query, signal) {
  return (await send(name, query, { signal })).json();
}

export async function readFile(name, query) {
  return (await send(name, query)).blob();
}

export async function post(name, fields, { writes } = {}) {
  return (await send(name, {}, { method: "POST", body: JSON.stringify(fields), writes })).json();
}

export async function write(name, fields) {
  const result = await post(name, fields, { writes: true });
  events.dispatchEvent(new CustomEvent("write", { detail: result }));
  return result;
}

export const isOutage = (error) => [SERVER_GONE, OLD_TOKEN, UNAVAILABLE].includes(error?.status);

// Waits, but only until the next write. A hidden tab waits until it is shown again.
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
// the request for as long as the component exists. During an outage, the last data stays.
// While a changed request loads, `previous` is the data of the one before.
export function useData(name, query = {}, { live = true, backOff = true } = {}) {
  const id = JSON.stringify([name, query]);
  const [state, setState] = useState({});
  useEffect(() => {
    const stop = new AbortController();
    (async () => {
      let data;
      let since;
      do {
        const started = performance.now();
        let backOffMs = 0;
        try {
          const response = await read(name, { ...query, since }, stop.signal);
          if (stop.signal.aborted) return;
          since = response.stale ? undefined : response.revision;
          if (backOff) backOffMs = Math.min(3 * (performance.now() - started), POLL_MS_MAX);
          if (!response.unchanged) {
            data = response;
            setState({ id, data });
          }
        } catch (error) {
          if (stop.signal.aborted) return;
          since = undefined;
          setState({ id, error, data: isOutage(error) ? data : undefined });
        }
        // A slow request is repeated less often, so that the console is no burden on the store.
        await pause(Math.max(POLL_MS, backOffMs));
      } while (live && !stop.signal.aborted);
    })();
    return () => stop.abort();
  }, [id]);
  return state.id === id ? state : { previous: state.data };
}
