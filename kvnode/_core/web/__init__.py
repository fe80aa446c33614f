"""Converts between JSON and protobuf's bytes, and parses HTTP/1.1. Python: api/http."""
