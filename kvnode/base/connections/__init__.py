"""Facts about connections: addresses, TLS settings, keys, and who is at the other end.

Start with `ports` for URLs, and with `authors` for the name under which a client writes.
"""
