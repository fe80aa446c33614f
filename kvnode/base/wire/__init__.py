"""Shared encodings: protobuf's, the native protocol, and the header of a membership change.

Start with `protocol`, which defines the messages of the native protocol.
"""
