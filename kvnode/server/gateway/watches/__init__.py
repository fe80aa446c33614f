"""Turns stored revisions into each watcher's events.

Read docs/internals/watches.md first, and then `watch_hub`. `watch_calls` handles the clients'
requests, and `watch_service` decides in which turns both run.

The *hub* holds all watchers of a gateway. It queues no events, but reads them from the database:

  - A *watched range* (`Interest`) is a key or an interval of keys that has watchers.
  - A *watch cursor* is the next main revision that a watcher must be sent.
  - A *watcher group* has the watchers with the same cursor. The *head group* is up to date, and all
    other groups lag. etcd calls them synced and unsynced watchers.
  - An *event batch* has the events of consecutive revisions, which are read and then sent together.
  - A *lag tier* has the lagging groups at a similar distance from the head group.
  - A *catch-up scan* reads a tier's revisions from its oldest cursor on, and serves each group from
    the moment that it reaches that group's cursor.
"""
