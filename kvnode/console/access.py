"""Finds the keys that the user may read or write, and tells whether they can be read now.

A store refuses a whole range if one key in it is forbidden. So the console reads only the parts of
a folder that the user's roles cover. The store still checks every request.
"""

import string
from contextlib import suppress
from math import inf
from typing import Any, Literal

from kvnode.base.backoff import Backoff
from kvnode.base.codes import Code
from kvnode.base.errors import CompactedError, RequestError, UnavailableError
from kvnode.base.text.key_names import name_of
from kvnode.client.browsing.readable_keys import EVERYTHING, KeySpan, granted_spans, within
from kvnode.client.client import Client
from kvnode.client.messages import as_folder, prefix_range

Json = dict[str, Any]
PROBE_SECONDS = 3.0
LOGIN_CODES = Code.AUTH_FAILED, Code.INVALID_AUTH_TOKEN, Code.USER_EMPTY, Code.USER_NOT_FOUND
_PROBES_MAX = 3
_EXAMPLES_MAX = 3
_FAR_FUTURE = (1 << 63) - 1


class NoQuorumError(UnavailableError):
    """A member responds, but it can't serve this request by itself."""


class Access:
    """The permissions of one user. They are cached, because etcd logs each look-up in Raft.

    user: the user's name, or "" if it is unknown. Then everything just has to be tried.
    """

    def __init__(self, client: Client, user: str, read_only: bool = False) -> None:
        self.name = user or "Your user"
        self._client = client
        self._user = user
        self._read_only = read_only
        self._readable = [EVERYTHING]
        self._writable = [] if read_only else [EVERYTHING]
        self._is_known = False
        self._lacks_quorum = False

    def forget(self) -> None:
        """Makes the next call look up the permissions again, if there is a quorum for that."""
        self._is_known = False

    def probe_quorum(self) -> bool:
        """Tries a linearizable read, and returns whether the cluster has a quorum.

        If so, the member is now up to date, and serializable reads can follow. Otherwise its data
        may be stale.
        Errors: UnavailableError if no member responds. RequestError if the login is refused.
        """
        has_failed = self._lacks_quorum
        for attempt in range(_PROBES_MAX):  # a slow member that has a leader gets more time
            if has_failed and not self._sees_leader():
                break
            try:
                self._probe(Backoff(PROBE_SECONDS, inf).limit(attempt))
            except UnavailableError:
                has_failed = True
            else:
                self._lacks_quorum = False
                return True
        self._lacks_quorum = True
        return False

    def require_quorum(self) -> None:
        """Raises NoQuorumError without a quorum. A request that needs one would only time out."""
        if not self.probe_quorum():
            raise NoQuorumError("It is shown as soon as a majority of the members responds.")

    def spans(self, prefix: bytes, start: bytes = b"") -> list[KeySpan]:
        """Returns the readable parts of a prefix from the key `start` on, in order."""
        self._ensure_known()
        first, end = prefix_range(prefix)
        return within(self._readable, KeySpan(max(first, start), end))

    def covers(self, prefix: bytes) -> bool:
        """Returns whether all keys with a prefix are readable."""
        return self.spans(prefix) == [KeySpan(*prefix_range(prefix))]

    def granted_subfolders(self, folder: bytes) -> list[bytes]:
        """Returns the subfolders that are a granted prefix, or lead to a grant, in order.

        For example, a grant of the prefix /team/a gives /team/ in the folder /, and /team/a/ in it.
        A prefix such as /svc/pay- is only the start of its folders' names, so it gives only /svc/.
        """
        readable = self.spans(folder)
        subfolders = set()
        for span in readable + self._writable_parts(readable):
            is_prefix = span != EVERYTHING and span == prefix_range(span.start)
            names_folder = is_prefix and span.start[-1:] not in string.punctuation.encode()
            granted = as_folder(span.start) if names_folder else span.start
            name, slash, _ = granted.removeprefix(folder).partition(b"/")
            if slash:
                subfolders.add(folder + name + slash)
        return sorted(subfolders)

    def granted_parts(self, prefix: bytes) -> list[KeySpan]:
        """Returns the readable parts of a prefix or, if all is readable, the writable parts."""
        readable = self.spans(prefix)
        return self._writable_parts(readable) if self.covers(prefix) else readable

    def why_incomplete(self, prefix: bytes) -> list[str]:
        """Returns the reasons why a list of the keys with a prefix may lack some."""
        if self.covers(prefix):
            return []
        return [f"Keys that {self.name} may not read are left out."]

    def writable(self, span: KeySpan) -> Literal["all", "some", "none"]:
        """Returns which of a span's keys the console can change. For that it must read them too."""
        self._ensure_known()
        parts = self._writable_parts(within(self._readable, span))
        if parts == [span]:
            return "all"
        return "some" if parts else "none"

    def readable_examples(self) -> list[str]:
        """Returns the first keys or folders that were readable, or [] if all were or are tried."""
        return [
            name_of(span.start) for span in self._readable[:_EXAMPLES_MAX] if span != EVERYTHING
        ]

    def _writable_parts(self, spans: list[KeySpan]) -> list[KeySpan]:
        return [part for outer in spans for part in within(self._writable, outer)]

    def _ensure_known(self) -> None:
        if not (self._is_known or self._lacks_quorum):
            self._look_up()

    def _sees_leader(self) -> bool:
        try:
            return bool(self._client.status().leader)
        except RequestError:  # some versions of etcd tell only root
            return True

    def _probe(self, timeout: float) -> None:
        try:
            if self._is_known:
                key = (self._readable or [EVERYTHING])[0].start
                self._client.range(key, count_only=True, timeout=timeout)
            else:
                self._look_up(timeout)
        except RequestError as error:
            # The reads that follow report other errors. But a user without keys makes no read.
            if error.code in LOGIN_CODES:
                raise

    def _look_up(self, timeout: float | None = None) -> None:
        self._readable = self._look_up_readable(timeout)
        if self._user and not self._read_only:
            self._writable = self._look_up_writable()
        self._is_known = True

    def _look_up_writable(self) -> list[KeySpan]:
        with suppress(RequestError):  # some stores tell only root, so authentication is on
            if not self._client.auth_status().enabled:
                return [EVERYTHING]
        return granted_spans(self._client, self._user, "WRITE")

    def _look_up_readable(self, timeout: float | None) -> list[KeySpan]:
        try:
            # A store checks the permission before the revision. So etcd need not visit every key.
            self._client.range(*EVERYTHING, revision=_FAR_FUTURE, timeout=timeout)
        except RequestError as error:
            if error.code == Code.FUTURE_REV:
                return [EVERYTHING]
            if error.code != Code.PERMISSION_DENIED:
                raise
            if self._user:
                return granted_spans(self._client, self._user)
        return [EVERYTHING]


def maybe_unchanged(client: Client, spans: list[KeySpan], since: int) -> Json | None:
    """Returns a short response if no key of the spans has changed after the revision `since`.

    The page asks this every second for what it shows. A watch that stayed open would instead have
    to receive every write to a busy folder, and would occupy one of a browser's six connections.
    """
    if not since or not spans:
        return None
    revision = client.range(spans[0].start, count_only=True).revision
    if revision < since:  # the store was restored or replaced
        return None
    if revision > since:
        try:
            for span in spans:
                if next(client.past_events(*span, start_revision=since + 1), None):
                    return None
        except CompactedError:
            return None
    return {"unchanged": True, "revision": revision}
