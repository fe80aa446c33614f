// The types of keys. The server names them (value_types.py). An ordinary value has none.
import { html } from "./vendor/libraries.js";
import { Badge } from "./parts.js";

// A key without a type is exported as text.
const typeName = (type) => type ?? "text";
const metadataText = (metadata) => (metadata ? atob(metadata) : "none");

export const Type = ({ type }) => type && html`<${Badge}>${type}<//>`;

export const TypeChange = ({ before, after }) => typeName(before) !== typeName(after) && html`
  <${Badge} kind="warning">${typeName(before)} → ${typeName(after)}<//>`;

// Returns how two versions of a key differ apart from their values, if they do.
export function maybeTypeNote(before, after) {
  if (!before || !after) return null;
  const [oldType, newType] = [before.type, after.type].map(typeName);
  if (oldType !== newType) return `The type changes from ${oldType} to ${newType}.`;
  if (before.value !== after.value || before.metadata === after.metadata) return null;
  return `Only the metadata changes, from ${metadataText(before.metadata)} to `
    + `${metadataText(after.metadata)}. That can change an export.`;
}
