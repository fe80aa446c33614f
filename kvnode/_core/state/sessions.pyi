# This module only has C functions. See sessions.pxd.
