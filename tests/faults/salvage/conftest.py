from contextlib import closing
from pathlib import Path

import pytest

from tests.faults.salvage.sample import Sample
from tests.oracle.requests import Delete, LeaseGrant, Publish, Put, SessionOpen


@pytest.fixture
def sample(tmp_path: Path) -> Sample:
    """A directory whose values say what they are, so that a test can find them in the files."""
    with closing(Sample(tmp_path / "data")) as sample:
        sample.write(SessionOpen(7), LeaseGrant(5, 600), LeaseGrant(6, 600))
        sample.write(Put(b"a", b"overwritten"), Put(b"b", b"older"), Put(b"c", b"replaced later"))
        sample.write(*(Put(b"counter", b"count %03d" % number) for number in range(200)))
        sample.write(Put(b"a", b"current"), Put(b"b", b"newest", lease=5))
        sample.write(*(Put(b"counter", b"count %03d" % number) for number in range(200, 400)))
        sample.write(Publish((Put(b"x", b"x" * 3000), Put(b"y", b"y" * 3000))))
        sample.write(Put(b"deleted", b"1"), Delete(b"deleted"), Put(b"d", b"copied later"))
        sample.flush()
        sample.write(Put(b"c", b"first unflushed"))
        sample.write(Put(b"d", b"", ignore_value=True))
        sample.write(Put(b"e", b"last unflushed"))
    return sample
