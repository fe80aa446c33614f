"""Creates named tuples in code that runs for every request."""

new_tuple = tuple.__new__
"""`new_tuple(Span, (1, 2, 3))` equals `Span(1, 2, 3)`, whose constructor is interpreted code.

Pass all fields. It fills in no defaults, and doesn't check their number.
"""
