"""A gateway's work per request: proposals, reads and responses. Python: server/gateway."""
