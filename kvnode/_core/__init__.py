"""kvnode's Cython code, and the table of metrics and the rate-limited logger that it writes to.

A folder imports only from `base`, and from the folders below it in LAYERS (tools/layers.py).
"""
