# This module only has C functions. See lease_messages.pxd.
