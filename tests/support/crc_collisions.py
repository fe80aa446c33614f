"""Keys and values with equal CRCs, which any client can construct.

Two of them with the same length also have equal CRCs after the same prefix and before the same
suffix. So do the records that hold them.
"""

from kvnode._core.bytes.crc32c import crc32c

CRC_BYTES = 4
SAME_CRC_KEYS = b"/tenants/82c490b18386b539/ca.crt", b"/tenants/846da43b98d32499/ca.crt"


def with_same_crc(data: bytes) -> bytes:
    """Replaces the last four bytes, if there are four, so that all results have the same CRC32C."""
    start = data[:-CRC_BYTES]
    return (start + crc32c(start).to_bytes(CRC_BYTES, "little"))[: len(data)]


SAME_CRC_VALUES = with_same_crc(b"1" * 8), with_same_crc(b"2" * 8)
