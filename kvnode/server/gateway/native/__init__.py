"""The port for clients of the native ZeroMQ protocol (docs/reference/protocol.md).

Read docs/internals/native-port.md first, and then `port`. A request passes `native_sockets`, libzmq
and `native_requests`, and `native_connections` sends its response.

An *item* is one request in a message, which can hold a million of them. A socket's *unhandled
messages* are those that libzmq has delivered, and that wait for a later turn. See the glossary for
credit and session, and `memory` for accounts and memory pressure.
"""
