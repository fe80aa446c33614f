"""The three families of errors: the caller's fault, the peer's fault, the disk's fault.

Programmer errors are assertions; the node refuses to start with them switched off.
"""

from __future__ import annotations

import re

from kvnode.base.codes import STATUS, Code, Grpc, code_of
from kvnode.base.text.phrases import NOTHING_CHANGED

SALVAGE = (
    "restore a backup, or save what is intact with `kvnode snapshot save FILE --data-dir DIR "
    "--salvage` and restore that (docs/guides/troubleshooting.md#a-single-node-is-corrupt)"
)
"""The remedy for corruption on a single node."""

REPLACE_MEMBER = (
    "replace this member: run `kvnode member remove` and `kvnode member add`, and start it with an "
    "empty data directory (docs/guides/troubleshooting.md#a-member-is-lost). "
    f"If it is the only member, {SALVAGE}"
)
"""The remedy for corruption that a member can't repair. For single nodes: `with_fitting_remedy`."""


class KvnodeError(Exception):
    """Root of all errors that kvnode raises on purpose."""

    def __reduce__(self) -> tuple[object, ...]:
        # By default, unpickling passes the message to __init__, which subclasses don't expect.
        return _restore, (type(self), self.args), vars(self)


def _restore(kind: type[KvnodeError], args: tuple[object, ...]) -> KvnodeError:
    return kind.__new__(kind, *args)


class CallerError(KvnodeError):
    """The caller requested something that can't be done. The message explains what to do."""


class RequestError(CallerError):
    """A request was refused by the node.

    `code` is the refusal code, `grpc` its gRPC status, `text` the message a gRPC client would see,
    and `detail` any explanation that the node added.
    """

    def __init__(self, code: Code, detail: str = "") -> None:
        self.code = code
        self.grpc, self.text = STATUS[code]
        self.detail = detail
        super().__init__(f"{self.text}: {detail}" if detail else self.text)

    @classmethod
    def of_grpc(cls, status: int, text: str) -> RequestError:
        """Wraps a gRPC status, keeping its text. An unknown text gets the nearest `code`."""
        error = cls(code_of(status, text)[0])
        error.grpc = Grpc(status)
        error.text = text
        error.args = (text,)
        return error


def is_too_large(error: RequestError) -> bool:
    """Returns whether a request was refused for its size, its number of operations or its cost."""
    if error.code in (Code.TOO_MANY_OPS, Code.REQUEST_TOO_LARGE, Code.TOO_MUCH_WORK):
        return True
    return "larger than max" in error.text  # gRPC's own limit has no code


class CompactedError(RequestError):
    """The requested history was compacted. `revision` is the oldest that can still be read."""

    def __init__(self, revision: int) -> None:
        self.revision = revision
        super().__init__(Code.COMPACTED, f"the oldest revision is {revision}")


class LockLostError(CallerError):
    """A write was guarded by a lock that is not held any more. Nothing was executed."""

    def __init__(self, name: bytes) -> None:
        text = name.decode(errors="replace")
        super().__init__(f"the lock {text} is not held: nothing was executed")


class ArgumentError(CallerError):
    """The arguments of a call are wrong in themselves, whatever the store or the disk holds."""


class SettingError(CallerError):
    """A wrong setting that is both an argument and a flag. The message writes it as `curve_key`."""

    @property
    def flag_text(self) -> str:
        """The message as a command prints it, with --curve-key in place of `curve_key`."""
        return re.sub(r"`([a-z_]+)`", lambda name: "--" + name[1].replace("_", "-"), str(self))


class ConfigError(CallerError):
    """A flag, variable or file value is not usable."""


class NewerFormatError(CallerError):
    """A newer kvnode wrote `what` in format `found`; this one reads formats up to `known`."""

    def __init__(self, what: str, found: int, known: int) -> None:
        super().__init__(
            f"{what} has format {found}, this kvnode reads formats up to {known}: "
            "use a newer kvnode"
        )


def require_format(what: str, found: int, known: int) -> None:
    """Raises NewerFormatError or ConfigError unless `what` has the one format that is read."""
    if found > known:
        raise NewerFormatError(what, found, known)
    if found < known:
        raise ConfigError(
            f"{what} has format {found}, this kvnode reads only format {known}: "
            "use the kvnode that wrote it"
        )


class PeerError(KvnodeError):
    """The other side broke the protocol, and the connection is closed."""


class DecodeError(PeerError):
    """The bytes are not a valid frame or message of the expected kind."""


class UnavailableError(PeerError):
    """No node responded in time, and nothing was changed."""


class UncertainError(PeerError):
    """The outcome of a write is unknown. It may have been executed, or may still be.

    It is not an UnavailableError, because a program may repeat a write after that one.
    """


class AppliedError(PeerError):
    """A write was executed once, but its response is lost. Don't repeat it.

    `revision` is what the response's `revision` would have been. For a transaction, `succeeded`
    says whether its conditions held, and so which branch was executed. It is None for other writes,
    and for a transaction with a `guard`.
    """

    def __init__(self, revision: int, succeeded: bool | None = None) -> None:
        self.revision = revision
        self.succeeded = succeeded
        branch = "" if succeeded is None else f", conditions {'held' if succeeded else 'failed'}"
        super().__init__(f"{STATUS[Code.APPLIED][1]}: revision {revision}{branch}")

    @classmethod
    def maybe_of_text(cls, text: str) -> AppliedError | None:
        """Returns the error that has this message, which is also its text over gRPC."""
        rest = text.removeprefix(f"{STATUS[Code.APPLIED][1]}: revision ")
        revision, _, branch = rest.partition(", conditions ")
        if rest == text or not revision.isdecimal():
            return None
        return cls(int(revision), branch == "held" if branch else None)


class PartialBatchError(KvnodeError):
    """`put_batch` has stopped after it began to write. `__cause__` is what stopped it.

    `stored` has the positions of the pairs that were written, counted from 0, as a list of ranges.
    `unknown` has those that may have been written, or may still be. No other pair was written.
    """

    def __init__(self, reason: str, stored: list[range], unknown: list[range]) -> None:
        self.stored = stored
        self.unknown = unknown
        super().__init__(
            f"put_batch has stopped partway. Stored: {_positions(stored)}. "
            f"Unknown: {_positions(unknown)}. Not stored: all other pairs. The cause: {reason}"
        )


class UncertainBatchError(PartialBatchError, UncertainError):
    """A PartialBatchError whose `unknown` is not empty."""


def _positions(ranges: list[range], shown_max: int = 5) -> str:
    shown = ", ".join(f"{one.start:,} to {one.stop - 1:,}" for one in ranges[:shown_max])
    more = f" and {len(ranges) - shown_max:,} more ranges" if len(ranges) > shown_max else ""
    return f"positions {shown}{more}" if ranges else "none"


class StoreReplacedError(PeerError):
    """The endpoints now serve another cluster, or an older state. Read the keys again."""

    def __init__(self, why: str) -> None:
        super().__init__(f"the store was replaced or restored: {why}")


class DiskError(KvnodeError):
    """The disk failed or holds something that must not be trusted."""


class CorruptionError(DiskError):
    """Data that was known to be durable is corrupt.

    `path` and `offset` (bytes) locate the corruption. The message explains what to do.
    """

    def __init__(self, text: str, path: str = "", offset: int = 0) -> None:
        self.path = path
        self.offset = offset
        super().__init__(f"{path}: offset {offset}: {text}" if path else text)


def text_with_remedy(error: BaseException) -> str:
    """Returns an error's message. For corruption, it always includes REPLACE_MEMBER."""
    text = str(error)
    if isinstance(error, CorruptionError) and REPLACE_MEMBER not in text:
        return f"{text}. If you can't repair that, {REPLACE_MEMBER}"
    return text


def command_line_text(error: BaseException) -> str:
    """Returns an error's message for the user of a command.

    An error whose `str` names Python's arguments has the same message with flags in `flag_text`.
    """
    return getattr(error, "flag_text", "") or str(error)


def reason_of(error: BaseException) -> str:
    """Returns why a request failed, for a message about a job whose other requests did write."""
    return command_line_text(error).replace(f"; {NOTHING_CHANGED}", "")
