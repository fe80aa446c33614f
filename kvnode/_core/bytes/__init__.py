"""Bounded readers, buffers, CRC32C and protobuf fields, on which all formats are built.

Read buf.h first, and then protobuf_fields.pxd.
"""
