"""Simple reference implementations, which the tests compare with the Cython modules."""
