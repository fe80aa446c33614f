# This module only has C functions. See outcomes.pxd.
