// The dialog that confirms a write, and what it remembers between attempts.
import { html, useState } from "./vendor/libraries.js";
import { announce, isOutcomeUnknown } from "./api.js";
import { Alert, Dialog } from "./parts.js";

// A draft belongs to a page, so it outlives a cancelled dialog. `message` is what the user has
// typed. `inDoubt` has the message of each attempt whose outcome is unknown.
// It is changed in place, so that typing does not redraw a diff.
const emptyDraft = () => ({ message: "", inDoubt: [] });
export const useDraft = () => useState(emptyDraft)[0];

const MessageField = ({ draft }) => html`
  <input class="form-control form-control-sm message" aria-label="Message" autocomplete="off"
         placeholder="Message (optional)" defaultValue=${draft.message}
         onInput=${(event) => (draft.message = event.target.value.trim())} />`;

// A `Dialog` with a field for a message. `write` makes an attempt, and returns whether it has
// written. `isRefused` says that the store has changed since the user began, and `isMoot` that it
// already is as the write would leave it. After an attempt in doubt, that was the user's own write.
export function WriteDialog(
  { noun, path, draft, write, isRefused, isMoot, onDone, children, ...rest },
) {
  function finish() {
    Object.assign(draft, emptyDraft());
    onDone();
  }
  async function attempt(closed) {
    const { message } = draft;
    try {
      if (await write(message, closed)) finish();
    } catch (error) {
      if (isOutcomeUnknown(error)) draft.inDoubt.push(message);
      throw error;
    }
  }
  async function acknowledge() {
    announce(path);
    finish();
  }
  const followsDoubt = isRefused && draft.inDoubt.length > 0;
  if (followsDoubt && isMoot) {
    return html`
      <${Dialog} key="done" title="The first ${noun} went through" action="Done"
                 onConfirm=${acknowledge} onClose=${rest.onClose}>
        Only its response was lost. Nothing was written a second time.<//>`;
  }
  return html`
    <${Dialog} ...${rest} onConfirm=${attempt}
               footer=${rest.action && html`<${MessageField} draft=${draft} />`}>
      ${followsDoubt && html`
        <${Alert}><strong>An earlier attempt may have been written.</strong> Check the history.
          ${" "}What follows is only about the last attempt.<//>`}
      ${children}<//>`;
}
