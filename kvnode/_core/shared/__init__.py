"""Memory that the processes of a node share, and the codes that all modules use."""
