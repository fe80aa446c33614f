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

    Returns the target without the endpoints that are unavailable, and a note on each of those.
    They could come back during the load, and turn out to be another cluster.

    Blocking: for the target's timeout if an endpoint is down.
    Errors: CallerError, and those of `Client`.
    """
    if len(set(parse_endpoints(target.urls))) == 1:
        return target, []
    with ThreadPoolExecutor(len(target.urls)) as pool, ExitStack() as stack:
        clients = {url: stack.enter_context(target.client(url)) for url in target.urls}
        probes = {url: pool.submit(client.store_identity) for url, client in clients.items()}
        errors = {url: error for url, probe in probes.items() if (error := probe.exception())}
        refusals = {
            url: error
            for url, error in errors.items()
            if isinstance(error, RequestError) and error.code not in RETRYABLE | AMBIGUOUS
        }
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
    notes = [f"{url} got no load, because it was unavailable at the start." for url in errors]
    return replace(target, name=name, urls=available), notes
