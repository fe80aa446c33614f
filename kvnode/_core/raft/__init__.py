"""Raft's value types, and the part that every entry passes through. Python: raft."""
