"""Processes that are killed, crash or hang."""
