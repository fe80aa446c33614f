"""What every part of kvnode shares: errors, limits, codes, versions and small helpers.

Nothing here is compiled, or imports another package of kvnode. The modules are small, and can be
read in any order. `errors`, `codes` and `limits` are the ones that most code uses.
"""
