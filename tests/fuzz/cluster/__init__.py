"""`make fuzz`: hostile conversations with a running cluster. Start reading at `__main__`."""
