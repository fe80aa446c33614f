# This module only has C functions. See stamp_messages.pxd.
