"""C types for quorum.py."""

cpdef majority_value(values)
