"""Turns a time into a revision, by asking the store.

A revision passes unchanged, without a request.
"""

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.base.text.times import When, as_time, just_before
from kvnode.base.wire import protos
from kvnode.client.links.link import Link
from kvnode.client.messages import time_field
from kvnode.client.results import RevisionAtResult


def times_unknown() -> RequestError:
    """Returns the error for a server that records no times."""
    error = RequestError(Code.UNKNOWN_KIND)
    error.args = (
        "the times of revisions are unknown, because this server is not kvnode: "
        "use a revision instead of a time",
    )
    return error


async def last_revision(link: Link, when: When, timeout: float | None) -> int:
    """Returns the last revision at or before a time. Errors: those of `Link.call`."""
    if isinstance(when, int):
        return when
    body = protos.RevisionAtRequest.encode(time_ms=time_field(when))
    try:
        response: RevisionAtResult = await link.request(Kind.REVISION_AT, body, timeout)
    except RequestError as error:
        if error.code == Code.UNKNOWN_KIND:
            raise times_unknown() from None
        raise
    return response.revision_at


async def first_revision(link: Link, when: When, timeout: float | None) -> int:
    """Returns the first revision at or after a time. It may not exist yet."""
    if isinstance(when, int):
        return when
    return await last_revision(link, just_before(as_time(when)), timeout) + 1
