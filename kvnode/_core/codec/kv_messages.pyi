# This module only has C functions. See kv_messages.pxd.
