"""Accepts the connections of clients, and connects each protocol to the request paths."""
