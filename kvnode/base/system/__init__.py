"""What a process asks of the operating system: time, memory, limits and usage.

Each module wraps one facility, such as `clock`, which the simulator replaces.
"""
