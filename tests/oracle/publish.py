"""Reference implementation of kvnode/_core/txn/publication_executor, for valid guards and deletes.

It does not count keys. It compares the covered keys with their history, which is what a guard's
count stands for.
"""

import re

from kvnode.base.codes import Code
from tests.oracle.mvcc import Mvcc, Refused, Writer, check_put
from tests.oracle.requests import Delete, Guard, KeyValue, Publish


def covered(mvcc: Mvcc, req: Publish, guard: Guard, revision: int) -> list[KeyValue]:
    patterns = [b".*".join(map(re.escape, pattern.split(b"*"))) for pattern in req.excluded]
    return [
        kv
        for kv in mvcc.select(guard.key, guard.end, revision)
        if not guard.end
        or not (
            kv.lease
            or (guard.allow_new and kv.create > req.revision)
            or any(re.fullmatch(pattern, kv.key, re.DOTALL) for pattern in patterns)
        )
    ]


def conflicts(mvcc: Mvcc, req: Publish) -> bool:
    changed = [mvcc.latest(key) for key in (*(put.key for put in req.puts), *req.deletes)]
    return (
        any(kv and kv.mod > req.revision for kv in changed)
        or not all(map(mvcc.latest, req.deletes))
        or any(
            covered(mvcc, req, guard, req.revision) != covered(mvcc, req, guard, mvcc.revision)
            for guard in req.guards
        )
    )


def kept_message(mvcc: Mvcc, req: Publish) -> bytes:
    """Deletes alone are charged for their message, and go on without it if there is no room."""
    if not req.puts and any(map(mvcc.latest, req.deletes)):
        try:
            mvcc.check_alarms(writes=True)
            mvcc.charge_space(len(req.message))
        except Refused:
            return b""
    return req.message


def publish(mvcc: Mvcc, req: Publish) -> tuple[bytes, bytes]:
    keys: set[bytes] = set()
    for put in req.puts:
        check_put(put)
        if put.key in keys:
            raise Refused(Code.DUPLICATE_KEY)
        keys.add(put.key)
    metadata = [put.metadata if mvcc.format >= 4 else None for put in req.puts]
    sizes = [len(given) for given in metadata if given]
    if max(sizes, default=0) > 256:
        raise Refused(Code.METADATA_TOO_LONG)
    mvcc.check_alarms(writes=bool(req.puts))
    if req.revision and conflicts(mvcc, req):
        raise Refused(Code.CONFLICT)
    sizes += map(mvcc.admit_put, req.puts)
    mvcc.charge_space(sum(sizes, len(req.message) if req.puts else 0))
    mvcc.stamps.asked = mvcc.stamps.asked._replace(message=kept_message(mvcc, req))
    before, writer = mvcc.revision, Writer(mvcc.revision + 1)
    for put, given in zip(req.puts, metadata, strict=True):
        mvcc.do_put(writer, put, given)
    for key in req.deletes:
        mvcc.do_delete(writer, Delete(key))
    mvcc.revision = writer.seen()
    return mvcc.batch_answer(req.kind, before, len(req.puts) + len(req.deletes), [])
