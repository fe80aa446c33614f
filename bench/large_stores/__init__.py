"""Everything that operators and programs do, on a large store and an ordinary cloud disk."""
