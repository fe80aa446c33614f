"""A node's options: their definitions and defaults, and how they are read and checked.

Start with `options`, the table of all options. `loader` reads them, and `validation` checks them.
The result is the `Config` of `node_config`. `memory_plan` derives the sizes of buffers.
"""
