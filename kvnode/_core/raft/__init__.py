"""Raft's value types, and the compiled part that every entry passes through."""
