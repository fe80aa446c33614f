# This module only has C functions. See leases.pxd.
