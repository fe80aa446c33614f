# This module only has C functions. See compares.pxd.
