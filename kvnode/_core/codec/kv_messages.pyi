# This module only has C functions. See etcdpb.pxd.
