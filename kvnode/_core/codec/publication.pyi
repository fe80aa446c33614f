# This module only has C functions. See publication.pxd.
