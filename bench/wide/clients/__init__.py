"""The rows that measure client libraries, in the CPU time of the program that uses them."""
