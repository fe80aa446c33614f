"""Declarations of backup_names.pyx. Failures raise (see records.pxd)."""

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.txn.writer cimport KeyWriter

cdef Code add_backup_name(KeyWriter *writer, kv_slice name) except CODE_RAISED with gil
