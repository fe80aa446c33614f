# This module only has C functions. See checks.pxd.
