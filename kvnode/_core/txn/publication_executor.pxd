"""Declarations of publication_executor.pyx. Failures raise (see records.pxd)."""

from kvnode._core.codec.publish_request cimport Publication
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode._core.txn.work_budget cimport Budget
from kvnode._core.txn.writer cimport KeyWriter

cdef Code publish(
    KeyWriter *writer, Budget *budget, const Publication *publication
) except CODE_RAISED nogil
