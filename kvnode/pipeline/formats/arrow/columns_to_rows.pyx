"""Joins columns of text into rows, without a Python object for each cell."""

from libc.stdint cimport uint8_t
from libc.string cimport memchr

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_put_bytes, kv_slice
from kvnode._core.bytes.slices cimport append_bytes, bytes_of, empty_buf, slice_of


def join_columns(list separators not None, list columns not None, Py_ssize_t row_count) -> list:
    """Returns the text of each row. A column is bytes, with a line for each row.

    The separators surround the cells, so there is one more of them than of columns:

        join_columns([b"(", b",", b")"], [b"a\\nb\\n", b"1\\n2\\n"], 2) == [b"(a,1)", b"(b,2)"]

    Errors: ValueError if a column has too few lines.
    """
    if len(separators) != len(columns) + 1:
        raise ValueError("the separators must surround the columns")
    cdef list rows = []
    cdef kv_buf row = empty_buf(), memory = empty_buf()
    cdef kv_slice piece
    cdef kv_slice *between
    cdef kv_slice *unread
    cdef const uint8_t *line_end
    cdef Py_ssize_t at, column_count = len(columns)
    try:
        for text in separators + columns:
            piece = slice_of(<bytes?> text)
            append_bytes(&memory, &piece, sizeof(kv_slice))
        between = <kv_slice *> memory.p
        unread = between + len(separators)
        for _ in range(row_count):
            row.n = 0
            for at in range(column_count):
                piece = unread[at]
                line_end = <const uint8_t *> memchr(piece.p, c'\n', piece.n)
                if line_end == NULL:
                    raise ValueError("a column has too few lines")
                kv_put_bytes(&row, between[at].p, between[at].n)
                kv_put_bytes(&row, piece.p, line_end - piece.p)
                unread[at] = kv_slice(line_end + 1, piece.n - (line_end + 1 - piece.p))
            append_bytes(&row, between[column_count].p, between[column_count].n)
            rows.append(bytes_of(kv_slice(row.p, row.n)))
        return rows
    finally:
        kv_buf_free(&row)
        kv_buf_free(&memory)
