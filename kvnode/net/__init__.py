"""Links between the processes of a node and between members, and the frames that cross them.

A *link* is the connection between two processes of a node, or between two members. A *frame* is one
ZeroMQ message on a link: a kind and a payload. A *process incarnation* is one run of a process, so
a restart begins another. A link between processes ends with the incarnation at either end.

Start with `link` and `frames` for a node's processes, and with `peers` for the members. `native`
encodes the native protocol for the Python client. `tls` and `zeromq` wrap those two libraries, and
`event_loop` is the loop of consensus and the applier.
"""
