"""Turns stored revisions into each watcher's events. Python: server/gateway/requests/watches.py."""
