# This module only has C functions. See watchpb.pxd.
