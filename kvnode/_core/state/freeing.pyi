# This module only has C functions. See freeing.pxd.
