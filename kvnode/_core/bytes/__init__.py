"""Bounded readers, buffers, CRC32C and protobuf fields. Python: base/wire/protobuf_wire.py."""
