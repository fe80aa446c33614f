// Sends writes, and remembers what the user must still learn about each attempt.
//
// An operation is what the user wants done: {noun, path, folder, revision}. Only an undo has a
// `revision`. An attempt is one request for it: {id, operation, sentAfter, outcome, reason}.
//
// Invariant: an attempt changes only its own outcome, so a failure never hides an earlier doubt.
// An attempt is forgotten when the user closes its notice, or when its operation has succeeded.
import { useEffect, useState } from "./vendor/libraries.js";
import {
  PARTLY_WRITTEN, SERVER_GONE, TOKEN, UNKNOWN_OUTCOME, events, newestRevision, post,
} from "./api.js";

const NO_MESSAGE = "The message was not stored, because only kvnode can store messages.";
const OUTCOME_OF_STATUS = {
  [SERVER_GONE]: "unknown", [UNKNOWN_OUTCOME]: "unknown", [PARTLY_WRITTEN]: "partial",
};
// "sent" has an open dialog that waits for the response. For "pending", that has been closed.
const awaitsResponse = ({ outcome }) => ["sent", "pending"].includes(outcome);
export const isInDoubt = ({ outcome }) => ["pending", "unknown", "partial"].includes(outcome);
export const isFor = (operation) => (attempt) => (
  JSON.stringify(attempt.operation) === JSON.stringify(operation));

// People reload a page during an outage. The attempts survive that, but their requests don't.
const STORAGE_KEY = `attempts ${TOKEN}`;
let attempts = JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "[]")
  .map((attempt) => (awaitsResponse(attempt) ? { ...attempt, outcome: "unknown" } : attempt));

function replaceAttempts(updated) {
  attempts = updated;
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(attempts));
  events.dispatchEvent(new Event("write"));
}

export function forget(matches) {
  replaceAttempts(attempts.filter((attempt) => !matches(attempt)));
}

export function useAttempts() {
  const [current, setCurrent] = useState(attempts);
  useEffect(() => {
    const update = () => setCurrent(attempts);
    events.addEventListener("write", update);
    update();
    return () => events.removeEventListener("write", update);
  }, []);
  return current;
}

// Every write goes through here, so that the user always learns its outcome. `closed` is the abort
// signal of its dialog. Closing that can't stop the write. But from then on, only a notice has the
// outcome, and the call throws, so that the caller doesn't act on a page that has moved on.
export async function write(operation, name, fields, closed) {
  const attempt = { id: crypto.randomUUID(), operation, sentAfter: newestRevision };
  // Without an outcome, the attempt needs no notice, because its dialog says what has happened.
  function record(outcome, reason) {
    const others = attempts.filter(({ id }) => id !== attempt.id);
    replaceAttempts(outcome ? [...others, { ...attempt, outcome, reason }] : others);
  }
  forget(({ outcome }) => outcome === "done");
  record("sent");
  closed.onabort = () => record("pending");
  let result;
  try {
    result = await post(name, { ...fields, path: operation.path }, { attempt: attempt.id });
  } catch (error) {
    const outcome = OUTCOME_OF_STATUS[error.status];
    record(outcome ?? (closed.aborted && "failed"), error.message);
    if (outcome === "unknown") {
      error.message = `The write may have happened, or still may.\n${error.message}`;
    } else if (!outcome && attempts.filter(isFor(operation)).some(isInDoubt)) {
      error.message = `An earlier attempt may have been written, or still may.\n${error.message}`;
    }
    throw error;
  } finally {
    closed.onabort = null;
  }
  const reason = result.message_lost ? NO_MESSAGE : undefined;
  if (closed.aborted) {
    record(result.done ? "late" : "refused", reason);
  } else if (result.done) {
    forget(isFor(operation));
    // After a save or a delete, the next view shows the result. After an undo, the view stays.
    if (reason || operation.revision) record("done", reason);
  } else {
    record();
  }
  closed.throwIfAborted();
  return result;
}
