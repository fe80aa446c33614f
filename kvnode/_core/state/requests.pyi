# This module only has C functions. See requests.pxd.
