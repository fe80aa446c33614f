# This module only has C functions. See request_checks.pxd.
