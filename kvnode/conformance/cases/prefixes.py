"""A prefix selects exactly the keys that start with it."""

from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial


async def plain(trial: Trial) -> None:
    """The prefix has neighbours on both sides."""
    own = trial.prefix
    await _selects(trial, own + b"b", [own + end for end in (b"a\xff", b"b", b"b\xff\xff", b"c")])


async def ends_in_ff(trial: Trial) -> None:
    """The last bytes of the prefix can't be incremented."""
    ends = b"a\xff", b"a\xff\xff", b"a\xff\xff\xff", b"b", b"b\0"
    await _selects(trial, trial.prefix + b"a\xff\xff", [trial.prefix + end for end in ends])


async def only_ff(trial: Trial) -> None:
    """No byte of the prefix can be incremented."""
    await _selects(trial, b"\xff", [b"\xfe", b"\xff", b"\xff\xff\xff"])


async def empty(trial: Trial) -> None:
    """The prefix is empty, so it selects all keys."""
    await _selects(trial, b"", [b"\0", b"\xff\xff"])


async def _selects(trial: Trial, prefix: bytes, keys: list[bytes]) -> None:
    """Watches the prefix, writes the keys in order, and reads the prefix, as far as declared."""
    await trial.connect(Rule.PREFIX if prefix else Rule.EMPTY_PREFIX)
    selected = [key for key in keys if key.startswith(prefix)]
    watches = "watch" in trial.adapter.parts
    if watches:
        start = await trial.cluster.settled_revision() + 1
        watch = trial.adapter.send("watch", prefix=prefix, start_revision=start)
        await trial.expect(watch, created=True)
    for key in [*keys, prefix + b"last"]:  # The last event shows that no other came first.
        await trial.store.put(key)
    if watches:
        for key in [*selected, prefix + b"last"]:
            await trial.expect(watch, key=key)
    if "range" in trial.adapter.parts or not watches:
        stored = (await trial.store.range(b"\0", b"\0", keys_only=True)).kvs
        await trial.expect(
            trial.adapter.send("range", prefix=prefix, serializable=False),
            keys=[kv.key for kv in stored if kv.key.startswith(prefix)],
        )
