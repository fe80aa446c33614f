"""A gateway's work per request: proposals, reads, lease and watch calls, and responses.

The native protocol's connections are here too. Python: server/gateway.
"""
