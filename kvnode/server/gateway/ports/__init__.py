"""Accepts the connections of clients, and connects each protocol to the request paths.

Start with `client_ports`, which creates the other parts. `listener` accepts the connections.
"""
