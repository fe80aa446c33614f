"""Who sends a request, and whether they have memory left. Python: server/gateway."""
