"""Encodes, decodes and validates etcd's messages, and the envelope that carries them.

Nothing here reads the store, so gateways, the applier and clients share this code. kvnode adds
requests of its own, such as a publication (see the glossary) and a *purge*. A purge revokes a lease
only if the given user or address has granted it.

Read kv_messages.pyx first, for the rules that all decoders follow. envelope.pyx then shows how
requests travel in a Raft entry, and request_checks.pyx which of them are valid.
"""
