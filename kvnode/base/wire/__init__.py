"""Shared encodings: protobuf's, the native protocol, and the head of a change of members."""
