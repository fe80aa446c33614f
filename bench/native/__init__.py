"""Loads kvnode through the clients of its native protocol, and NATS through its own clients."""
