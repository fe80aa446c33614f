# This module only has C functions. See read_only_txn.pxd.
