"""Writes and reads stored data: databases, logs, snapshots and archives."""
