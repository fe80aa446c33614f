"""The event loop, and the links between processes and members. Python: net."""
