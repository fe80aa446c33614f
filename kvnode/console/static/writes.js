// The dialog that confirms a write, and the notices about writes whose dialog may be closed.
import { html, useState } from "./vendor/libraries.js";
import { useData } from "./api.js";
import { forget, isFor, isInDoubt, useAttempts, write } from "./attempts.js";
import { Alert, Banner, Button, Dialog, Spinner, Stamp } from "./parts.js";

// A draft has the message that the user has typed. It belongs to a page, so it outlives a cancelled
// dialog. It is changed in place, so that typing does not redraw a diff.
export const useDraft = () => useState({ message: "" })[0];

const MessageField = ({ draft }) => html`
  <input class="form-control form-control-sm message" aria-label="Message" autocomplete="off"
         placeholder="Message (optional)" defaultValue=${draft.message}
         onInput=${(event) => (draft.message = event.target.value.trim())} />`;

// A `Dialog` for an operation (attempts.js), with a field for a message. `onWrite` gets a function
// that sends a request with its fields, and returns whether that has written. `isRefused` says that
// the store has changed since the user began, and `isMoot` that it is as the write would leave it.
export function WriteDialog(
  { operation, draft, onWrite, isRefused, isMoot, onDone, children, ...rest },
) {
  const attempts = useAttempts().filter(isFor(operation));
  const mayBeStored = attempts.filter((each) => isInDoubt(each) || each.outcome === "late");
  function finish() {
    draft.message = "";
    onDone();
  }
  async function attempt(closed) {
    const { message } = draft;
    const send = (name, fields) => write(operation, name, { ...fields, message }, closed);
    if (await onWrite(send)) finish();
  }
  if (isMoot && mayBeStored.length) {
    return html`<${EarlierOutcome} operation=${operation} attempts=${mayBeStored}
                                   onDone=${finish} onClose=${rest.onClose} />`;
  }
  return html`
    <${Dialog} ...${rest} onConfirm=${attempt}
               footer=${rest.action && html`<${MessageField} draft=${draft} />`}>
      ${isRefused && attempts.some(isInDoubt) && html`
        <${Alert}><strong>An earlier attempt may have been written.</strong> Check the history.
          ${" "}What follows is only about the last attempt.<//>`}
      ${children}<//>`;
}

// The store is as these attempts would leave it. attempts.py tells whether one of them did that.
function EarlierOutcome({ operation, attempts, onDone, onClose }) {
  const { noun, path, folder } = operation;
  const { data, error } = useData("outcome", {
    path, folder, ids: attempts.map(({ id }) => id).join(),
    sent_after: Math.min(...attempts.map(({ sentAfter }) => sentAfter)),
  }, { live: false });
  async function acknowledge() {
    forget(isFor(operation));
    onDone();
  }
  if (data?.stored) {
    return html`
      <${Dialog} title="The first ${noun} went through" action="Done" onConfirm=${acknowledge}
                 onClose=${onClose}>Nothing was written a second time.<//>`;
  }
  return html`
    <${Dialog} title="The store already has this change" action=${data && "Done"}
               onConfirm=${acknowledge} onClose=${onClose}>
      ${!data && !error ? html`<${Spinner} />` : html`
        <${Alert}><strong>An earlier attempt may have been written.</strong>${" "}
          But someone else may have made the same change, and the console can't tell which.<//>`}
      ${data?.stamp && html`
        The last change:<${Stamp} stamp=${data.stamp} />
        <div class="name">${data.stamp.message}</div>`}
      ${error?.message}<//>`;
}

// Returns the title and the advice for an attempt.
const noticeTexts = ({ outcome, operation: { noun } }) => ({
  pending: ["The write may still happen.", "It had been sent already when you cancelled."],
  unknown: ["The write may have happened, or still may.", "Check the history before repeating it."],
  partial: [`Only a part of the ${noun} was written.`, "Repeat it to write the rest."],
  late: ["The write has happened.", "It had been sent already when you cancelled."],
  refused: ["The attempt that you cancelled was refused, because keys had changed."],
  failed: ["The attempt that you cancelled has failed."],
  done: [`The ${noun} is done.`],
}[outcome]);

// Attempts with the same operation and outcome share a notice, which has the last one's reason.
export function WriteNotices() {
  const keyOf = ({ operation, outcome }) => JSON.stringify([operation, outcome]);
  const notices = new Map(useAttempts().filter(noticeTexts).map((each) => [keyOf(each), each]));
  return [...notices].map(([key, attempt]) => {
    const [title, advice] = noticeTexts(attempt);
    const kind = attempt.outcome === "done" && !attempt.reason ? "success" : "warning";
    return html`
      <${Banner} key=${key} kind=${kind} title=${title}>
        ${advice} <span class="name font-monospace mx-2">${attempt.operation.path}</span>
        <${Button} onClick=${() => forget((each) => keyOf(each) === key)}>Close<//>
        <div class="small">${attempt.reason}</div><//>`;
  });
}
