"""The process that starts the node's other processes, monitors them and restarts them."""
