"""Bounded readers, buffers, CRC32C and protobuf fields."""
