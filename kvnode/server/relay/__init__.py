"""The relay process, which adds TLS to the connections between members, because ZeroMQ has none.

Start with `relay`, which accepts and dials the connections. `pipe` copies the bytes of each.
"""
