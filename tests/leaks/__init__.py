"""`make leaks`: repeats each event of the soak without its waits, and compares the memory."""
