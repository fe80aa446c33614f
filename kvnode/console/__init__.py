"""The console of `kvnode ui`: a web page, and a server on loopback that answers its requests.

It is an ordinary client of kvnode or etcd, and keeps nothing in the store. See
docs/guides/use-the-console.md. Read `server` first, and then `keys`.

    server             the routes, and the checks that every request passes
    keys, edits        browsing and searching; writing
    attempts           whether a write with a lost response is the one in the store
    history            revisions, undoing and sizes, through kvnode.pipeline
    members            finds the members, and asks each for its status
    cluster, traffic   describes them, and makes the charts from their metrics
    alarms             what the members' errors mean, and what to do
    clients            the load by client, as `kvnode top` shows it
    leases             leases and locks
    access             which keys the user may read or write
    failures           what the page says about a failed request
    value_types        the names of the types of values
    text_checks        matching for searches, and the check of JSON and YAML
    open_browser       opens the page
    static/            the page: app.js routes to the views, and api.js calls this server

The page needs no build step: edit a file and reload. tools/console_libraries/build.js bundles its
libraries into static/vendor.
"""

from kvnode.base.extras import need

for _package in ("starlette", "uvicorn", "prometheus_client", "jwt", "cryptography", "msgspec"):
    need("ui", _package, "the console")
