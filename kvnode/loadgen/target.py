"""The cluster under test, and the credentials for it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property
from ssl import SSLContext

from kvnode.base.codes import AMBIGUOUS, RETRYABLE, Code
from kvnode.base.errors import CallerError, RequestError
from kvnode.client.client import Client
from kvnode.client.credentials import CredentialCache, Credentials
from kvnode.client.endpoints import Endpoint, parse_endpoints
from kvnode.client.same_cluster import is_same_cluster

TIMEOUT_SECONDS = 10.0
CLIENT_NAME = "kvnode-bench"  # as `kvnode top` shows it


@dataclass
class Target:
    """A named cluster under test. The other fields are the arguments of `Client`."""

    name: str
    """The cluster's name in reports."""
    urls: list[str]
    """The client URLs of the members."""
    timeout: float = TIMEOUT_SECONDS
    """How many seconds a request may take."""
    credentials: Credentials = field(default_factory=Credentials)
    """Certificates or keys, if the endpoints require them."""
    user: str = ""
    """The user to log in as, if authentication is enabled."""
    password: str = field(default="", repr=False)
    """That user's password."""
    token: str = field(default="", repr=False)
    """An authentication token, instead of a user and a password."""

    @cached_property
    def endpoints(self) -> list[Endpoint]:
        """The parsed URLs. Errors: CallerError."""
        return parse_endpoints(self.urls)

    @cached_property
    def tls(self) -> CredentialCache[SSLContext]:
        """The TLS context that all connections share."""
        return CredentialCache(self.credentials, self.credentials.context)

    @cached_property
    def curve_keys(self) -> CredentialCache[tuple[str, str] | None]:
        """The CURVE keys that all native connections share."""
        return CredentialCache(self.credentials, self.credentials.curve_keys)

    def client(self, url: str = "") -> Client:
        """Returns a new client for one member, or for all."""
        return Client(
            url or self.urls,
            self.timeout,
            credentials=self.credentials,
            user=self.user,
            password=self.password,
            token="" if self.user else self.token,
            name=CLIENT_NAME,
        )

    def log_in(self, client: Client) -> None:
        """Gets a new token, which the load's connections then use. Errors: those of `Client`."""
        try:
            if self.user:
                self.token = client.authenticate(self.user, self.password).token
        except RequestError as error:
            if error.code != Code.AUTH_NOT_ENABLED:
                raise


def check_endpoints(target: Target) -> tuple[Target, list[str]]:
    """Checks that a target's endpoints belong to one cluster, without writing a key.

    Returns the target without learners and unavailable endpoints, and a note on each of those.
    They can't be checked, and could start to accept writes for another cluster during the load.

    Blocking: for the target's timeout if an endpoint is down.
    Errors: CallerError, and those of `Client`.
    """
    if len(set(parse_endpoints(target.urls))) == 1:
        return target, []
    with ThreadPoolExecutor(len(target.urls)) as pool, ExitStack() as stack:
        clients = {url: stack.enter_context(target.client(url)) for url in target.urls}
        probes = {url: pool.submit(_probe, client) for url, client in clients.items()}
        errors = {url: error for url, probe in probes.items() if (error := probe.exception())}
        left_out = {url: why for url, error in errors.items() if (why := _why_no_load(error))}
        refusals = {url: error for url, error in errors.items() if url not in left_out}
        available = [url for url in target.urls if url not in errors]
        if not available:
            raise next(iter((refusals or errors).values()))
        first = available[0]
        for url, client in clients.items():
            advice = f"To compare them, use `kvnode bench --target a={first} --target b={url}`"
            if url in refusals:
                raise CallerError(
                    f"{url} refuses a request that {first} accepts ({refusals[url]}), so it may "
                    f"belong to another cluster. {advice}"
                )
            if url != first and url in available and not is_same_cluster(clients[first], client):
                raise CallerError(f"{first} and {url} belong to different clusters. {advice}")
    if not errors:
        return target, []
    # A target without a name of its own is named after an endpoint, which must be one in use.
    is_misnamed = any(url.endswith(f"://{target.name}") for url in errors)
    name = first.partition("://")[2] if is_misnamed else target.name
    notes = [f"{url} got no load, because {why}." for url, why in left_out.items()]
    return replace(target, name=name, urls=available), notes


def _probe(client: Client) -> None:
    """Raises an error unless the endpoint is a voting member that can reach a quorum."""
    client.store_identity()
    # A learner refuses that request only on etcd's API.
    if client.endpoint.startswith("tcp:") and client.status().is_learner:
        raise RequestError(Code.NOT_FOR_LEARNER)


def _why_no_load(error: BaseException) -> str:
    """Returns why an endpoint with this error is left out, or "" if the run must be refused."""
    if not isinstance(error, RequestError) or error.code in RETRYABLE | AMBIGUOUS:
        return "it was unavailable at the start"
    return "it is a learner" if error.code == Code.NOT_FOR_LEARNER else ""
