// Each view has a URL: #/VIEW?FIELDS. The token stays in the query before it.

export function link(view, fields = {}) {
  const given = Object.entries(fields).filter(([, value]) => value || value === 0);
  const query = String(new URLSearchParams(given)).replaceAll("%2F", "/");
  return `#/${view}${query && "?"}${query}`;
}

export function go(view, fields) {
  location.hash = link(view, fields);
}

export function currentRoute() {
  const [, view, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)/);
  return { view: view || "folder", fields: Object.fromEntries(new URLSearchParams(query)) };
}

// An editor sets `unsaved`, so that leaving it needs a confirmation.
export const leaving = { unsaved: false };

// Splits /a/b into the folders "/" and "/a/", and the key "/a/b".
export function ancestors(path) {
  return [...path.matchAll(/[^/]*\/|[^/]+/g)].map((part) => (
    { name: part[0], path: path.slice(0, part.index + part[0].length) }));
}

export const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);
export const parentOf = (folder) => folderOf(folder.slice(0, -1));
