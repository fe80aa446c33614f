"""The tests of kvnode/backup/ that need no server."""
