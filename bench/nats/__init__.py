"""Loads kvnode through its own clients, and NATS's key-value store through NATS's."""
