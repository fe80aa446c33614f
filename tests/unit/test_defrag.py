"""The applier's defragmenter over a real map and a real event loop."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode.base.codes import Code
from kvnode.server.applier.defrag import Defragmenter
from kvnode.server.applier.statemap import StateMap
from kvnode.server.loop import Loop
from kvnode.storage import generation
from kvnode.storage.layout import generations
from kvnode.storage.store import open_for_write


def test_a_failed_copy_is_reported_and_the_applier_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(generation, "seal", Mock(side_effect=OSError(errno.EIO, "I/O error")))
    opened, loop = open_for_write(tmp_path), Loop()
    done = Mock(side_effect=lambda *_: loop.stop())
    state = StateMap(opened, Mock())
    Defragmenter(state, loop, Mock(), generation.GenerationBuilder, Mock()).request(done)
    loop.after(30, loop.stop)
    loop.run()
    code, text = done.call_args.args
    assert code == Code.UNAVAILABLE and b"I/O error" in text
    assert generations(tmp_path) == [1]
    opened.close()
