"""Counts the load of each client, and samples its keys. Python: server/gateway/load."""
