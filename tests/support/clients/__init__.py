"""Clients that tests use to talk to a server, including ones that break the protocol."""
