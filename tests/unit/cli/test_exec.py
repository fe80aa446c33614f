"""What `kvnode exec` refuses before it connects."""

import pytest

from tests.support.clients.commands import Run


@pytest.mark.parametrize("words", ["echo -w json", "echo --exact -- a", "echo", "--"])
def test_the_command_must_follow_two_dashes(bare: Run, words: str) -> None:
    flags = "--prefix=/a/", "--endpoints=127.0.0.1:1", "--command-timeout=10ms"
    done = bare("exec", *flags, *words.split())
    assert done.status == 128 and "after --" in done.err
