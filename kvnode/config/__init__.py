"""A node's options: their definitions and defaults, and how they are read and checked."""
