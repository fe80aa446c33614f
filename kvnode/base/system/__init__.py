"""What a process asks of the operating system: time, memory, limits and usage."""
