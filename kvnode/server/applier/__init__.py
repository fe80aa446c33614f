"""The process that runs the state machine and is the only writer of the database."""
