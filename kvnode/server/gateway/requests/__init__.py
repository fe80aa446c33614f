"""Admitted requests on their way to a response: writes, reads, watches and keep-alives."""
