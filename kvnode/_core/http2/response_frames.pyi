# This module only has C functions. See response_frames.pxd.
