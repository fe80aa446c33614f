# This module only has C functions. See txn_executor.pxd.
