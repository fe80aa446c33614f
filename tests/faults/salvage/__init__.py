"""Backups and `snapshot save --salvage` on corrupt data directories."""
