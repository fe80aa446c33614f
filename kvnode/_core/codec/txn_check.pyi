# This module only has C functions. See txncheck.pxd.
