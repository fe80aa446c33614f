"""The process that serves clients. Start with `gateway`, which runs the turns.

`requests` has the paths of reads and writes, which need no sockets. `ports` connects clients to
them, through `etcd_port` and `native`. The other modules here serve the whole process.
"""
