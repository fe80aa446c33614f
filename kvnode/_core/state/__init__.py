"""The state machine, which applies committed entries."""
