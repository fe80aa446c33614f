"""Turns stored revisions into each watcher's events."""
