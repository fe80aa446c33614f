"""Gets an identity for an empty data directory without an operator (--auto-join).

A pod with an empty volume can't tell whether its cluster is new, or whether it has lost its data.
The *founding record* tells: a Kubernetes ConfigMap that outlives all volumes.

This runs before the node has other processes. The node founds the cluster if the record allows it.
Otherwise it asks the leader to remove the member that had its peer URLs, and to add it as a learner
with a new ID. The leader promotes it when it has caught up. Until one of these succeeds, the node
waits and logs why.

The requests go to the peer port, so they need a member's certificate and no user.

Invariants:
  1. At most one data directory ever gets a founder's ID, because the record names that directory.
     A cluster that has had a quorum has thus used up a majority of its founders, and the rest can't
     form a second cluster.
  2. The cluster's ID depends on the record's UID. So if the record is deleted to found a new
     cluster, no member of the old cluster can take part in it.
  3. Any other ID is random, and is used only after a quorum has committed its addition.
  4. A crash at any step is harmless. The next start repeats the claim, or replaces the learner
     that was added but never started.
  5. A request names the member to remove by its ID, so a late request can't remove the successor.
  6. A directory that has an identity starts even if the record can't be reached, unless the record
     refused it when it was last read.
  7. Only one cluster serves. A member waits while the record names another cluster or says that a
     recovery has removed it, and while another cluster responds at a member's URL. Only a restore
     or a recovery replaces a value in the record.
"""

from __future__ import annotations

import logging
import secrets
import signal
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from kvnode.base import failpoint
from kvnode.base.codes import STATUS, Code
from kvnode.base.errors import PeerError
from kvnode.base.system.clock import random_u64
from kvnode.base.system.repeats import Repeats
from kvnode.config.node_config import Config
from kvnode.net.frames import ChangeMember, MemberChanged
from kvnode.net.members import Member, MemberOp, encode_members
from kvnode.net.peers.peer_endpoints import PeerEndpoints
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import PeerHeader
from kvnode.net.peers.single_requests import request
from kvnode.server.bootstrap import founding_record
from kvnode.server.bootstrap.discovery import members_of
from kvnode.server.bootstrap.identity import (
    Identity,
    PeerClusterView,
    adopt_format,
    create_identity,
    fetch_views,
    found_cluster,
    has_started,
    open_identity,
    relay_for,
)
from kvnode.server.process import Founder, NodeLayout
from kvnode.storage.disk.files import read_checked, remove_durably, write_checked

log = logging.getLogger("supervisor")

PAUSE_SECONDS = 1.0
CHANGE_SECONDS = 10.0  # a member drops a request after this time
T = TypeVar("T")


class NotYetError(Exception):
    """The reason why this member can't start yet. A later attempt may succeed."""


def open_member(config: Config, layout: NodeLayout) -> Identity:
    """Like `open_identity`, for --auto-join. Blocking: until the member may start."""
    # The first process of a container ignores a signal that has no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    waits = config.founding_configmap or config.initial_cluster_state == "existing"
    identity = open_identity(config, layout, wait_for_identity if waits else create_identity)
    if config.founding_configmap:
        _directory_id_path(layout).unlink(missing_ok=True)
        _retry(
            partial(check_may_serve, config, layout, identity),
            f"member {identity.member:x} of cluster {identity.cluster:x} does not serve",
        )
    return identity


def wait_for_identity(config: Config, layout: NodeLayout) -> Identity:
    """Tries to found or join the cluster until that succeeds."""

    def attempt() -> Identity:
        views = _other_members(config, layout)
        ways = (found, join) if config.initial_cluster_state == "new" else (join,)
        reasons = []
        for way in ways:
            try:
                return way(config, layout, views)
            except (NotYetError, PeerError) as error:
                reasons.append(str(error))
        raise NotYetError(
            f"{'; '.join(reasons)}. If the quorum is lost for good, "
            "see docs/guides/recover-on-kubernetes.md#a-lost-quorum"
        )

    return _retry(attempt, "the data directory is empty, and this member waits to join")


def _retry(attempt: Callable[[], T], what: str) -> T:
    """Repeats `attempt` while it raises NotYetError, and logs `what` with the reason."""
    reasons = Repeats()
    while True:
        try:
            return attempt()
        except NotYetError as error:
            if reasons.should_log(str(error)):
                log.warning(f"{what}: {error}")
        time.sleep(PAUSE_SECONDS)


def _other_members(config: Config, layout: NodeLayout) -> list[PeerClusterView]:
    """Returns the views of the other members of --initial-cluster that respond."""
    urls = [url for member in members_of(config) if not member.own for url in member.peer_urls]
    # After a restart, DNS may still lead to an address that another cluster has got since.
    return [view for view in fetch_views(config, layout, urls) if view.table.holder_of([view.url])]


def check_may_serve(config: Config, layout: NodeLayout, identity: Identity) -> None:
    """Raises NotYetError unless this directory may serve (invariants 6 and 7)."""
    cluster = identity.cluster
    refused = Path(layout.member, "refused-by-record")
    try:
        why = _claim_in_record(config.founding_configmap, identity)
        if not why:
            remove_durably(refused)
        elif not refused.exists():
            write_checked(refused, why)
    except PeerError as error:
        log.warning(str(error))
    others = [view for view in _other_members(config, layout) if view.cluster != cluster]
    # Send our cluster ID to those members, so that their metrics show the mismatch too.
    for view in others:
        with relay_for(config, layout, [view.url]):
            request(
                [view.route.url],
                PeerHeader(PeerFrame.CLUSTER_REQUEST, cluster, sender=0, target=0, incarnation=0),
                b"",
                PeerFrame.CLUSTER,
                PAUSE_SECONDS,
                PeerEndpoints(layout.run),
            )
    if refused.exists():
        raise NotYetError(
            f"{read_checked(refused)}. Delete this member's volume, and it joins again. To keep "
            "its data instead, see docs/guides/recover-on-kubernetes.md#a-forgotten-claim"
        )
    if others:
        raise NotYetError(
            f"cluster ID mismatch: {others[0].url} serves cluster "
            f"{others[0].cluster:x}. Stop that member, and delete its volume"
        )


def _claim_in_record(configmap: str, identity: Identity) -> str:
    """Adds the cluster and the member to the record. Returns why it refuses them, or ""."""
    if not founding_record.claim_cluster(configmap, identity.cluster):
        return (
            f"cluster ID mismatch: the ConfigMap {configmap} names another cluster, as it does "
            "after a restore"
        )
    if not founding_record.claim_member(configmap, identity.member):
        return f"the ConfigMap {configmap} says that the cluster was recovered without this member"
    return ""


# --- founding -------------------------------------------------------------------------------------


def found(config: Config, layout: NodeLayout, views: Iterable[PeerClusterView]) -> Identity:
    """Returns a founder's identity if the record and the members that responded allow it.

    Errors: NotYetError, PeerError.
    """
    configmap = config.founding_configmap
    refusal = NotYetError(f"the cluster was founded before (see the ConfigMap {configmap})")
    uid = founding_record.claim(configmap, f"founder.{config.name}", _ensure_directory_id(layout))
    if uid is None:
        raise refusal
    identity = found_cluster(replace(config, initial_cluster_token=uid))
    for view in views:
        if view.cluster != identity.cluster:  # It is older than the record.
            founding_record.claim_cluster(configmap, view.cluster)
            raise refusal
        if has_started(view.table, identity.member):
            raise refusal
        adopt_format(layout, view.table)
    if not founding_record.claim_cluster(configmap, identity.cluster):
        raise refusal  # For example, --initial-cluster has grown.
    log.info(f"this member is a founder of the new cluster {identity.cluster:x}")
    return identity


def _directory_id_path(layout: NodeLayout) -> Path:
    return Path(layout.member, "directory-id")


def _ensure_directory_id(layout: NodeLayout) -> str:
    """Returns the random ID that a directory has until it gets an identity. It is durable."""
    path = _directory_id_path(layout)
    directory_id = read_checked(path)
    if directory_id is None:
        directory_id = secrets.token_hex(16)
        write_checked(path, directory_id)
    return directory_id


# --- joining --------------------------------------------------------------------------------------


def join(config: Config, layout: NodeLayout, views: Iterable[PeerClusterView]) -> Identity:
    """Joins through the leader, which alone accepts the changes. Errors: NotYetError."""
    reasons = []
    for view in views:
        try:
            return _join_through(config, layout, view)
        except NotYetError as error:
            reasons.append(f"{view.url} {error}")
    raise NotYetError(
        "joining needs a quorum, but " + (", ".join(reasons) or "no other member responds")
    )


def _join_through(config: Config, layout: NodeLayout, view: PeerClusterView) -> Identity:
    adopt_format(layout, view.table)
    own_id = random_u64() >> 1 or 1  # An ID has 63 bits, and is never 0.
    own = Member(own_id, "", tuple(sorted(config.initial_advertise_peer_urls)))
    former = view.table.holder_of(own.peer_urls)
    if former is not None:
        removal = ChangeMember(token=0, op=MemberOp.REMOVE, member=former.id, table=b"")
        _change(config, layout, view, removal)
        log.info(f"member {former.id:x} had this member's peer URL, and was removed")
        failpoint.hit("removed")
    addition = ChangeMember(token=0, op=MemberOp.ADD, member=own.id, table=encode_members([own]))
    _change(config, layout, view, addition)
    log.info(f"this member joins cluster {view.cluster:x} as the learner {own.id:x}")
    failpoint.hit("added")
    rows = [row for row in view.table.members.values() if row != former]
    founders = [Founder(row.id, row.name, row.peer_urls) for row in rows]
    founders.append(Founder(own.id, config.name, own.peer_urls))
    return Identity(config.name, own.id, view.cluster, tuple(sorted(founders)), joined=True)


def _change(
    config: Config, layout: NodeLayout, view: PeerClusterView, change: ChangeMember
) -> None:
    """Returns once the change is committed. Errors: NotYetError."""
    header = PeerHeader(PeerFrame.JOIN_REQUEST, view.cluster, sender=0, target=0, incarnation=0)
    with relay_for(config, layout, [view.url]):
        response = request(
            [view.route.url],
            header,
            change.encode(),
            PeerFrame.MEMBER_RESPONSE,
            CHANGE_SECONDS + view.route.extra_seconds,
            PeerEndpoints(layout.run),
        )
    if response is None:
        raise NotYetError("has not confirmed the change (does it run with --auto-join?)")
    _, payload = response
    code = Code(MemberChanged.decode(payload).code)
    if code == Code.NO_LEADER:
        raise NotYetError("has no leader")
    if code == Code.LEADER_CHANGED:
        raise NotYetError("is not the leader")
    if code == Code.MEMBER_EXIST:
        raise NotYetError(f"still hears from member {change.member:x}, which has this peer URL")
    if code != Code.OK:
        _, text = STATUS[code]
        raise NotYetError(f'responds "{text}"')
