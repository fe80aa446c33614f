"""The state machine, which applies committed entries. Python: state, server/applier."""
