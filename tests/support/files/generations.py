"""Helpers for tests of the database's generations."""

from __future__ import annotations

from kvnode.storage.generation import RetiredGeneration


def delete(retired: RetiredGeneration) -> bool:
    """Waits for one attempt to delete a former generation. Returns whether it is gone."""
    retired.poll()
    assert retired.thread is not None
    retired.thread.join()
    return not retired.old.folder.exists() and retired.poll()
