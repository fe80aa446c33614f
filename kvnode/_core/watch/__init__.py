"""Turns stored revisions into each watcher's events. Python: server/gateway/watches.py."""
