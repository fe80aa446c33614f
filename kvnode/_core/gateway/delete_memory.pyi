# This module only has C functions. See delete_memory.pxd.
