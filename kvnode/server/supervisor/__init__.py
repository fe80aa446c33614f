"""The process that starts the node's other processes, monitors them and restarts them.

Start with `supervisor`, and then `child`, which counts one process's failures. The other modules
check the system and the start, report to the operator and to systemd, and log stacks.
"""
