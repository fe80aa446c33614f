"""Records what a release writes, and checks that this code still reads and writes it."""
