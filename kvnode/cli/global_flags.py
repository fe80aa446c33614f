"""The flags that all client commands accept, and the client and output format they select.

Each flag can also be set by a variable, KVNODE_NAME or etcdctl's ETCDCTL_NAME, or in a context
(`kvnode context`). The command line overrides the variable, which overrides the context. A
context's credentials apply only to its own endpoints.
"""

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode.base.errors import CallerError, RequestError, UnavailableError, command_line_text
from kvnode.base.text.durations import parse_duration
from kvnode.cli.fault import EXIT_ARGS, DiscoveryError, Fault, hint_for
from kvnode.cli.flags import Args, Flag, choice, command, parse_switch, switch
from kvnode.cli.output.responses import FORMATS, Output, SimpleOutput
from kvnode.cli.output.stdio import report
from kvnode.cli.secrets import CREDENTIALS, is_login_withheld, variable

if TYPE_CHECKING:
    from kvnode.client.client import Client
    from kvnode.client.credentials import Credentials

DEFAULT_ENDPOINT = "127.0.0.1:2379"
_CLIENT_NAME = "kvnode-cli"
COMMAND_SECONDS = 5.0
_FOR_OWN_ENDPOINTS = *CREDENTIALS, "insecure_skip_tls_verify"
"""These flags of a context could harm with another cluster. Its CAs and server key can't."""
_IGNORED = "Ignored; accepted for compatibility with etcdctl"

GLOBAL = (
    Flag(
        "endpoints",
        "Comma-separated addresses of the etcd API, or of kvnode's native protocol "
        f"(tcp://)  [{DEFAULT_ENDPOINT}]",
        default=None,
        metavar="URLS",
        repeats=True,
    ),
    Flag(
        "context",
        "Use the flags that `kvnode context save` saved under this name",
        default=None,
        metavar="NAME",
    ),
    Flag(
        "write-out w",
        f"Output format: {', '.join(FORMATS)}  [simple]",
        default=None,
        metavar="FORMAT",
        choices=FORMATS,
    ),
    switch("hex", "Print byte strings as hex encoded strings", default=None),
    Flag(
        "command-timeout",
        "Timeout for short commands, with retries  [5s]",
        default=None,
        metavar="DURATION",
    ),
    Flag(
        "user",
        "User to log in as; prompts for a missing password",
        default=None,
        metavar="NAME[:PASSWORD]",
    ),
    Flag("password", "Password to log in with; --user is then only a name", default=None),
    Flag("auth-jwt-token token", "Token to use instead of a user and password", default=None),
    Flag(
        "cacert", "CA certificates for verifying https:// endpoints", default=None, metavar="FILE"
    ),
    Flag("cert", "Client certificate for https:// endpoints", default=None, metavar="FILE"),
    Flag("key", "Private key for --cert", default=None, metavar="FILE"),
    switch(
        "insecure-transport", "Set to false to use TLS for endpoints without a scheme", default=None
    ),
    switch(
        "insecure-skip-tls-verify",
        "Do not verify server certificates (for tests only)",
        default=None,
    ),
    Flag(
        "discovery-srv d",
        "Domain whose SRV records list the endpoints",
        default=None,
        metavar="DOMAIN",
    ),
    Flag(
        "discovery-srv-name",
        "Suffix of the service name in the SRV records",
        default=None,
        metavar="NAME",
    ),
    switch(
        "insecure-discovery",
        "Set to false to ignore discovered endpoints without TLS",
        default=None,
    ),
    Flag(
        "curve-key",
        "Your secret key, for native endpoints that require one",
        default=None,
        metavar="FILE",
    ),
    Flag(
        "curve-server-key",
        "The node's public key, for use with --curve-key",
        default=None,
        metavar="KEY",
    ),
    Flag("dial-timeout", _IGNORED, default=None),
    Flag("keepalive-time", _IGNORED, default=None),
    Flag("keepalive-timeout", _IGNORED, default=None),
    Flag("max-request-bytes", _IGNORED, default=None),
    Flag("max-recv-bytes", _IGNORED, default=None),
    switch("debug", _IGNORED, default=None),
)

SIMPLE_OR_JSON = choice("write-out w", "simple or json  [simple]", ("simple", "json"))
"""-w for the commands that connect to no cluster."""

client_command = partial(command, shared=GLOBAL)
"""Turns a function into a command that connects to a cluster."""


def setting(args: Args, name: str, default: Any = None) -> Any:
    """Looks up a global flag on the command line, then in the environment, then in the context."""
    value, is_saved = _look_up(args, name)
    if is_saved and (reason := _why_not_sent(args, name)):
        args.failure_notes.add(
            f"Note: the credentials of context {_context_name(args)} were not sent, because "
            + reason
        )
        return default
    return default if value is None else value


def _why_not_sent(args: Args, name: str) -> str:
    """Returns why a context's value for a flag does not apply, or "" if it does."""
    if name in _FOR_OWN_ENDPOINTS and not _reaches_saved_cluster(args):
        return "they are saved for other endpoints"
    # The variables have overridden the context, whose user may have more rights.
    if name in CREDENTIALS and not args.context and is_login_withheld():
        return "the kvnode command that started this one had its own; to use them, pass --context"
    return ""


def _look_up(args: Args, name: str) -> tuple[Any, bool]:
    """Returns a flag's value or None, and whether that is a value from the context."""
    for source in (vars(args).get, variable):
        if (value := source(name)) is not None:
            return value, False
        if name == "discovery_srv" and source("endpoints") is not None:
            return None, False  # both name the cluster, so either overrides a later source
    value = _saved_flags(args).get(name)
    return value, value is not None


def _context_name(args: Args) -> str:
    return args.context or variable("context") or default_context()


def _saved_flags(args: Args) -> dict[str, str]:
    name = _context_name(args)
    return read_context(name) if name else {}


def _saves_cluster(args: Args) -> bool:
    return any(map(_saved_flags(args).get, ("endpoints", "discovery_srv")))


def _reaches_saved_cluster(args: Args) -> bool:
    """Returns whether all endpoints are among the context's, with the same scheme.

    A context that names no cluster is for the default endpoint, or for any if --context selects it.
    """
    from kvnode.base.connections.ports import canonical_urls
    from kvnode.client.endpoints import with_scheme

    def addresses(flag: Callable[[str], str | None]) -> set[str]:
        if domain := flag("discovery_srv"):
            return {f"SRV {domain} {flag('discovery_srv_name') or ''}"}
        listed = filter(None, map(str.strip, (flag("endpoints") or DEFAULT_ENDPOINT).split(",")))
        return canonical_urls(with_scheme(url, _wants_tls(args)) for url in listed)

    if args.context and not _saves_cluster(args):
        return True
    return addresses(partial(setting, args)) <= addresses(_saved_flags(args).get)


def with_endpoints(args: Args, text: str) -> Args:
    """Returns the flags for another cluster that the user has named, as if by --endpoints."""
    return Args(**vars(args) | {"endpoints": text, "discovery_srv": ""})


def _is_on(args: Args, name: str, default: bool = False) -> bool:
    return _is_true(setting(args, name, default))


def _is_true(value: bool | str | None) -> bool:
    """A variable or a context gives text. Text that is not a boolean counts as false."""
    try:
        return parse_switch(value) if isinstance(value, str) else bool(value)
    except ValueError:
        return False


def config_path(*names: str) -> str:
    """Returns a path in the directory that holds the contexts and the default context's name."""
    parent = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return os.path.join(parent, "kvnode", *names)


def _read(*names: str) -> str | None:
    try:
        with open(config_path(*names)) as file:
            return file.read()
    except FileNotFoundError, NotADirectoryError:
        return None


def default_context() -> str:
    """Returns the name that `kvnode context use` selected, or ""."""
    return (_read("context") or "").strip()


def read_context(name: str) -> dict[str, str]:
    """Returns the flags saved in a context. Errors: Fault if it does not exist."""
    text = _read("contexts", name)
    if text is None:
        raise Fault(f"there is no context {name}", EXIT_ARGS, "`kvnode context list` shows them")
    return {key: value for key, _, value in (line.partition("=") for line in text.splitlines())}


def command_timeout[T](args: Args, default: T) -> float | T:
    """Returns --command-timeout in seconds, by etcdctl's rules. Errors: Fault."""
    text = setting(args, "command_timeout")
    try:
        return default if text is None else max(0.0, parse_duration(text))
    except ValueError as error:
        raise Fault(
            f'invalid argument "{text}" for "--command-timeout" flag: {error}', EXIT_ARGS
        ) from None


def endpoints(args: Args) -> list[str]:
    """Returns --endpoints as they were typed, or the endpoints found through --discovery-srv.

    Errors: Fault if there are none, if one contains a password, or if a variable contradicts
    --context or KVNODE_CONTEXT. UnavailableError if DNS does not respond, or lists no member.
    """
    from kvnode.client.endpoints import discover, refuse_logins

    is_typed = args.endpoints is not None or args.discovery_srv is not None
    selected = args.context or variable("context")
    if selected and not is_typed and _saves_cluster(args) and not _reaches_saved_cluster(args):
        raise Fault(
            f"context {selected} and a variable name different clusters",
            EXIT_ARGS,
            "unset the KVNODE_* or ETCDCTL_* variable for ENDPOINTS or DISCOVERY_SRV",
        )
    if domain := setting(args, "discovery_srv"):
        insecure = _is_on(args, "insecure_discovery", default=True) and not _wants_tls(args)
        try:
            return discover(domain, setting(args, "discovery_srv_name", ""), insecure=insecure)
        except CallerError as error:  # Kubernetes and Consul drop the records of dead members
            raise DiscoveryError(f"--discovery-srv found no member: {error}") from None
    text = setting(args, "endpoints", DEFAULT_ENDPOINT)
    try:
        refuse_logins([text])
    except CallerError as error:
        raise Fault(command_line_text(error), EXIT_ARGS) from None
    addresses = [url.strip() for url in text.split(",") if url.strip()]
    if not addresses:
        raise Fault("no endpoint given", EXIT_ARGS, f"give one such as {DEFAULT_ENDPOINT}")
    return addresses


def output(args: Args, unsupported: Collection[str] = ()) -> Output:
    """Returns the selected output format. Errors: Fault if it is unknown or `unsupported`."""
    return Output(setting(args, "write_out", "simple"), _is_on(args, "hex"), unsupported)


def check_output_format(args: Args) -> None:
    """Refuses an unknown -w, for a command that prints the same in all formats. Errors: Fault."""
    output(args)


def login(args: Args) -> tuple[str, str]:
    """Returns the user's name and password. Prompts for a missing password, and remembers it."""
    name = setting(args, "user", "")
    password = setting(args, "password", "")
    if name and not password:
        name, colon, password = name.partition(":")
        if not colon:
            from kvnode.cli.passwords import ask_password

            hint = "set KVNODE_PASSWORD, or pass --user NAME:PASSWORD"
            if is_login_withheld():
                hint = "kvnode passes no password on to its commands: use a --context that has one"
            password = ask_password("Password: ", hint)
            args.password = password
    return name, password


def ask_for_missing_password(args: Args) -> None:
    """Prompts now, so that the threads that connect later find the password in `args`."""
    login(args)


def acting_user(args: Args) -> str:
    """Returns the user of the login, the token or the certificate, or "" if that is unknown."""
    from kvnode.client.browsing.readable_keys import user_name

    name, _ = login(args)
    return name or user_name(setting(args, "auth_jwt_token", ""), setting(args, "cert", ""))


def credentials(args: Args) -> Credentials:
    """Returns the TLS and CURVE settings."""
    from kvnode.client.credentials import Credentials

    files = {name: setting(args, name, "") for name in Credentials._fields if name != "insecure"}
    return Credentials(**files, insecure=_is_on(args, "insecure_skip_tls_verify"))


def credentials_for(args: Args, urls: list[str]) -> Credentials:
    """Returns the settings for these endpoints. Errors: Fault if one can't take effect.

    Variables and contexts may hold settings for both TLS and CURVE. If one of them encrypts the
    connection, their settings for the other are left out.

    For example, ETCDCTL_CACERT is ignored for a tcp:// endpoint with a CURVE key. For http:// it is
    an error, because the user would believe that the connection is encrypted.
    """
    from kvnode.client.credentials import CURVE_FIELDS, TLS_FIELDS

    given = credentials(args)
    schemes = sorted({url.partition("://")[0].strip() for url in urls})
    if all(map(given.encrypts, schemes)):
        unused_fields = TLS_FIELDS if "tcp" in schemes else CURVE_FIELDS
        typed = vars(args) | {"insecure": args.insecure_skip_tls_verify}
        given = given._replace(
            **{name: given._field_defaults[name] for name in unused_fields if typed[name] is None}
        )
    elif not _is_on(args, "insecure_transport", default=True):
        raise Fault(
            "insecure-transport=false has no effect on an endpoint without encryption",
            EXIT_ARGS,
            "use https://, or tcp:// with --curve-key",
        )
    try:
        for scheme in schemes:
            given.require_effect(scheme)
    except CallerError as error:
        raise Fault(
            command_line_text(error),
            EXIT_ARGS,
            "it comes from a flag, a KVNODE_* or ETCDCTL_* variable, or the context. An empty "
            "flag, such as --cacert=, turns it off",
        ) from None
    return given


def _wants_tls(args: Args) -> bool:
    """A context's certificate counts even if it is not sent, so that nothing goes in plain text."""
    return (
        any(_look_up(args, name)[0] for name in ("cacert", "cert", "key"))
        or _is_true(_look_up(args, "insecure_skip_tls_verify")[0])
        or not _is_on(args, "insecure_transport", default=True)
    )


def urls(args: Args, only: str = "") -> list[str]:
    """Returns all endpoints, or those in `only`, each with a scheme."""
    from kvnode.client.endpoints import with_scheme

    tls = _wants_tls(args)
    return [with_scheme(url, tls) for url in (only.split(",") if only else endpoints(args))]


def connect(
    args: Args, only: str = "", timeout: float = COMMAND_SECONDS, name: str = _CLIENT_NAME
) -> Client:
    """Returns a client for all endpoints. --command-timeout overrides `timeout`.

    only: some members of the same cluster. For another cluster, use `with_endpoints`.
    name: what `kvnode top` calls the client.
    """
    from kvnode.client.client import Client

    return connect_with(Client, args, only, timeout, name)


def connect_with[T](
    make: Callable[..., T],
    args: Args,
    only: str = "",
    timeout: float = COMMAND_SECONDS,
    name: str = _CLIENT_NAME,
) -> T:
    """Like `connect`. `make` is the class of the client."""
    where = urls(args, only)
    keys = credentials_for(args, where)
    user, password = login(args)
    try:
        return make(
            where,
            command_timeout(args, timeout),
            name=name,
            credentials=keys,
            token=setting(args, "auth_jwt_token", ""),
            user=user,
            password=password,
        )
    except CallerError as error:
        raise Fault(command_line_text(error), EXIT_ARGS) from None


def warn_if_unavailable(args: Args) -> None:
    """Gives advice before a command that would retry forever. Errors: Fault, CallerError."""
    with connect(args) as client, suppress(RequestError):
        try:
            client.member_list()  # any response, even a refusal, shows that the cluster is up
        except UnavailableError as error:
            report(f"Warning: {error}", hint_for(error))


def request(
    args: Args,
    call: Callable[[Client], Any],
    simple: SimpleOutput,
    unsupported: Collection[str] = (),
) -> None:
    """Connects, makes one call and prints the response. -w table is never supported."""
    out = output(args, unsupported=["table", *unsupported])
    with connect(args) as client:
        out.show(call(client), simple)
