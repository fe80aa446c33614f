"""The tests of kvnode/backup/ that start a server."""
