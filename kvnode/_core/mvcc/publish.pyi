# This module only has C functions. See publish.pxd.
