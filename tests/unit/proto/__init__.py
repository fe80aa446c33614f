"""The tests of kvnode/proto/ that need no server."""
