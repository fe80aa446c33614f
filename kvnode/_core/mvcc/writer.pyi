# This module only has C functions. See writer.pxd.
