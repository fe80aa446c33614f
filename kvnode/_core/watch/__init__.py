"""Turns stored revisions into each watcher's events.

Python: server/gateway/requests/watch_service.py.
"""
