# This module only has C functions. See watch_messages.pxd.
