"""The event loop, the links between processes and members, and TLS records. Python: net."""
