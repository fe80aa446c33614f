"""Every way to compute a CRC32C gives the reference's values. `make test-arm64` runs this too."""

import random
from collections.abc import Callable

import pytest

from kvnode._core.bytes.crc32c import crc32c
from tests.ext.codec_probe import crc32c_without_hardware
from tests.oracle import wal_records as oracle

GROUP_BYTES = 3 * 168  # three long stripes of crc32c.h
DATA = random.Random(1).randbytes(3 * GROUP_BYTES + 30)


@pytest.mark.parametrize("compute", [crc32c, crc32c_without_hardware])
def test_the_check_value_of_the_standard(compute: Callable[[bytes], int]) -> None:
    assert compute(b"123456789") == 0xE3069283


@pytest.mark.parametrize("start", range(8))
def test_every_length_and_alignment_continues_a_crc(start: int) -> None:
    wanted = first = oracle.crc32c(DATA[:start])
    for end in range(start, len(DATA)):
        assert crc32c(memoryview(DATA)[start:end], first) == wanted, end
        assert crc32c_without_hardware(DATA[start:end], first) == wanted, end
        wanted = oracle.crc32c(DATA[end : end + 1], wanted)


def test_a_long_input_uses_every_entry_of_the_tables() -> None:
    data = random.Random(2).randbytes(1 << 20)
    assert crc32c(data) == crc32c_without_hardware(data)
