"""The compiled event loop and the links between processes and members."""
