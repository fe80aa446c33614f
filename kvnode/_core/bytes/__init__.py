"""Bounded readers, buffers, CRC32C and protobuf fields. Python: base/protobuf_wire.py."""
