"""The process that serves clients. Start with `gateway`, which runs the turns.

`member` has the paths of reads and writes, which need no sockets. `ports` connects clients to them.
"""
