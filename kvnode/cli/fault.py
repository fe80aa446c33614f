"""Errors of the command line: etcdctl's exit statuses, and hints on what to do next."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from kvnode.base.codes import STATUS, Code
from kvnode.base.errors import AppliedError, RequestError, UnavailableError, UncertainError
from kvnode.base.text import phrases

EXIT_ERROR = 1
EXIT_CONNECTION = 2
EXIT_DIFF_FAILED = 2
EXIT_INPUT = 3
EXIT_FEATURE = 4
EXIT_INTERRUPTED = 5
EXIT_IO = 6
EXIT_UNKNOWN = 7
EXIT_PARTIAL = 8
EXIT_APPLIED = 9
EXIT_DATA_LOST = 10
EXIT_REGRESSED = 11
EXIT_INCONCLUSIVE = 12
EXIT_ARGS = 128

_HINTS = {
    Code.EMPTY_KEY: 'give a key that is not empty; --prefix "" means all keys',
    Code.COMPACTED: "`kvnode status` shows the oldest revision that is left. A backup archive "
    "may have older ones: see `kvnode history --archive PLACE`",
    Code.FUTURE_REV: "`kvnode get KEY -w json` shows the current revision in its header",
    Code.TIME_TOO_OLD: "`kvnode history` lists what is left, and with --archive what is older",
    Code.TIME_AMBIGUOUS: "`kvnode history` without --since and --until lists the revisions",
    Code.NO_SPACE: "if `kvnode alarm list` shows NOSPACE, the quota is full, and otherwise a disk. "
    "`kvnode du` shows what takes the space. To free it with `kvnode compaction`, "
    "see docs/guides/troubleshooting.md#the-disk-or-the-quota-is-full",
    Code.REQUEST_TOO_LARGE: "send less at once, or raise the node's --max-request-bytes",
    Code.TOO_MANY_OPS: "split the transaction, or raise the node's --max-txn-ops",
    Code.DUPLICATE_KEY: "one transaction may change a key only once",
    Code.KEY_NOT_FOUND: "--ignore-value and --ignore-lease need a key that exists",
    Code.LEASE_NOT_FOUND: "the lease has expired or was never granted; put without --lease",
    Code.CORRUPT: "stop the node and run `kvnode verify DATA-DIR`",
    Code.USER_EMPTY: "authentication is on: log in with --user NAME",
    Code.USER_NOT_FOUND: "`kvnode user list --user root` shows the users. Without --user, you are "
    "the user that your client certificate names",
    Code.AUTH_FAILED: "check the name and the password. If a flag, a variable or a context sets "
    "--password, then --user takes only NAME, and not NAME:PASSWORD",
    Code.PERMISSION_DENIED: "`kvnode user get NAME --detail` shows what a user may do",
    Code.NOT_UPGRADED: "start the new version on these members, or remove them; then try again",
    Code.NO_LEADER: "try again; `kvnode status` shows which member is the leader",
}


class Fault(Exception):
    """An error that ends the command with exit status `status`. `hint` is the next step to take."""

    def __init__(self, text: str, status: int = EXIT_ERROR, hint: str = "") -> None:
        self.status = status
        self.hint = hint
        super().__init__(text)


class UsageFault(Fault):
    """A wrong flag or argument, for which etcdctl has another `status` than EXIT_ARGS.

    Only etcd's commands exit with `status`. Our own exit with EXIT_ARGS.
    """


class DiscoveryError(UnavailableError):
    """The lookup for --discovery-srv has found no member."""


@contextmanager
def partly_done(what: str) -> Iterator[None]:
    """Wraps a series of writes, so that a timeout says `what` instead of "nothing was changed".

    The client's message is true for its last request. But the command's earlier requests have
    changed something.
    """
    try:
        yield
    except UnavailableError as error:
        text = str(error).replace(phrases.NOTHING_CHANGED, what)
        raise Fault(text, hint=hint_for(error)) from None


def status_for(error: Exception) -> int:
    """Returns the exit status after an error from the client."""
    if isinstance(error, AppliedError):
        return EXIT_APPLIED
    return EXIT_UNKNOWN if isinstance(error, UncertainError) else EXIT_ERROR


def hint_for(error: Exception) -> str:
    """Returns the next step to take after an error from the client, or "" if there is none."""
    if isinstance(error, RequestError):
        is_too_large = "received message larger than max" in error.text  # gRPC's limit has no code
        return _HINTS.get(Code.REQUEST_TOO_LARGE if is_too_large else error.code, "")
    if isinstance(error, AppliedError):
        return "don't repeat the command; `kvnode get KEY --rev N` reads a key at revision N"
    if isinstance(error, UncertainError):
        return "check whether the change was made before you repeat the command"
    if isinstance(error.__cause__, UnavailableError):
        error = error.__cause__
    if isinstance(error, DiscoveryError):
        return "check the domain and the name servers, or give --endpoints instead"
    if isinstance(error, UnavailableError):
        return _hint_for_outage(str(error))
    return ""


def _hint_for_outage(text: str) -> str:
    """The literal texts here are those of OpenSSL and the C library."""
    if re.search(rf"{phrases.HTTP_STATUS} 50[234]", text):
        return (
            "a proxy has answered, but it can't reach a node: check the proxy's log and the nodes"
        )
    if phrases.NO_PROOF in text:
        return "check that --endpoints names the node, and that nobody intercepts the connection"
    if phrases.PLAIN_HANDSHAKE_FAILED in text:
        return _hint_for_last_endpoint(text) or (
            "if the node has --zmq-key-file, pass --curve-key and --curve-server-key; "
            "otherwise check that this is its native port"
        )
    if re.search("local issuer certificate|self.signed", text):
        return "--cacert must name the CA that has signed the node's certificate"
    if "certificate" in text:
        return "check --cacert, --cert and the node's certificate, including their expiry dates"
    if STATUS[Code.NO_LEADER][1] in text or phrases.SEES_NO_LEADER in text:
        return (
            "a majority of the members must be up; "
            "`kvnode get --consistency s` reads this member's local data"
        )
    if phrases.DNS_TIMEOUT in text or re.search("not known|name resolution|nodename", text):
        return "check the host name in --endpoints"
    if hint := _hint_for_last_endpoint(text):
        return hint
    if re.search(rf"{phrases.NO_RESPONSE_FROM} \S+, ", text):  # several endpoints
        return (
            "a majority of the members must be up and reachable: see docs/guides/troubleshooting.md"
        )
    return "is the node up? `kvnode serve` starts one; --endpoints selects another"


def _hint_for_last_endpoint(text: str) -> str:
    from kvnode.cli.wrong_port import hint_for_port
    from kvnode.client.endpoints import parse_endpoints

    urls = re.findall(r"(?:tcp|https?)://[^\s,@]+:\d+", text)
    is_from_cluster = urls and phrases.NO_RESPONSE_FROM in text  # and not from an object store
    return hint_for_port(parse_endpoints(urls)[-1]) if is_from_cluster else ""
