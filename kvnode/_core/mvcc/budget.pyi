# This module only has C functions. See budget.pxd.
