# This module only has C functions. See gaps.pxd.
