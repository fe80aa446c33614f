# This module only has C functions. See stamps.pxd.
