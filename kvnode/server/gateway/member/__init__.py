"""This member as its clients see it: its state, whether it serves, and the paths of requests.

Start with `paths`, which creates the parts that hold a request. Handlers use those parts through
`local_member`. `availability` decides when clients are refused.
"""
