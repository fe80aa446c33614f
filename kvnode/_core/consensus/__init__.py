"""The work that consensus does for each log entry."""
