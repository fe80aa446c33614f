"""What every part of kvnode shares: errors, limits, codes, versions and small helpers.

Nothing here is compiled, or imports another package of kvnode.
"""
