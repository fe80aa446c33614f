"""The work that consensus does for each log entry. Python: server/consensus."""
