"""Gets an identity for an empty data directory without an operator (--auto-join).

The supervisor calls this before any other process runs. The node founds the cluster if the founding
record allows it. Otherwise it asks the leader to remove the member that had its peer URLs, and to
add it as a learner with a new ID. The leader promotes it when it has caught up. Until one of these
succeeds, the node waits and logs why.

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
  6. A directory that has an identity starts even if the record can't be reached.
"""

from __future__ import annotations

import logging
import secrets
import signal
import sys
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from kvnode._core.net.peer_header import Header
from kvnode.base import failpoint
from kvnode.base.clock import random_u64
from kvnode.base.codes import STATUS, Code
from kvnode.base.config import Config
from kvnode.base.errors import PeerError
from kvnode.net.frames import ChangeMember, MemberChanged
from kvnode.net.members import Member, MemberOp, encode_members
from kvnode.net.peer_endpoints import PeerEndpoints
from kvnode.net.peer_frames import PeerFrame
from kvnode.net.peer_sockets import request
from kvnode.server import founding_record
from kvnode.server.discovery import members_of
from kvnode.server.identity import (
    Identity,
    View,
    create_identity,
    fetch_views,
    found_cluster,
    has_started,
    open_identity,
    relay_for,
)
from kvnode.server.process import Founder, Layout
from kvnode.storage.whole_file import whole_file

log = logging.getLogger("supervisor")

PAUSE_SECONDS = 1.0
CHANGE_SECONDS = 10.0       # a member drops a request after this time
LOG_AGAIN_SECONDS = 60.0


class NotYetError(Exception):
    """The reason why an attempt to get an identity has failed. A later one may succeed."""


def open_member(config: Config, layout: Layout) -> Identity:
    """Like `open_identity`, for --auto-join. Blocking: until an empty directory has an identity."""
    # The first process of a container ignores a signal that has no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    waits = config.founding_configmap or config.initial_cluster_state == "existing"
    identity = open_identity(config, layout, wait_for_identity if waits else create_identity)
    if config.founding_configmap:
        _directory_id_path(layout).unlink(missing_ok=True)
        try:    # The record may have been deleted, or this may be a restored cluster.
            _claim_cluster(config, identity.cluster, force=True)
        except PeerError as error:
            log.warning(str(error))
    return identity


def wait_for_identity(config: Config, layout: Layout) -> Identity:
    """Tries to found or join the cluster until that succeeds."""
    urls = [url for member in members_of(config) if not member.own for url in member.peer_urls]
    may_found = config.initial_cluster_state == "new"
    logged, log_again_at = "", 0.0
    while True:
        # After a restart, DNS may still lead to an address that another cluster has got since.
        views = [view for view in fetch_views(config, layout, urls)
                 if view.table.holder_of([view.url])]
        reasons = []
        for attempt in (found, join) if may_found else (join,):
            try:
                return attempt(config, layout, views)
            except (NotYetError, PeerError) as error:
                reasons.append(str(error))
        why = "; ".join(reasons)
        if why != logged or time.monotonic() > log_again_at:
            log.warning(f"the data directory is empty, and this member waits to join: {why}. If "
                        "the quorum is lost for good, see docs/deploy.md")
            logged, log_again_at = why, time.monotonic() + LOG_AGAIN_SECONDS
        time.sleep(PAUSE_SECONDS)


# --- founding -------------------------------------------------------------------------------------


def found(config: Config, layout: Layout, views: Iterable[View]) -> Identity:
    """Returns a founder's identity if the record and the members that responded allow it.

    Errors: NotYetError, PeerError.
    """
    configmap = config.founding_configmap
    refusal = NotYetError(f"the cluster was founded before (see the ConfigMap {configmap})")
    uid = founding_record.claim(configmap, f"founder.{config.name}", _directory_id(layout))
    if uid is None:
        raise refusal
    identity = found_cluster(replace(config, initial_cluster_token=uid))
    for view in views:
        if view.cluster != identity.cluster:    # It is older than the record.
            _claim_cluster(config, view.cluster, force=True)
            raise refusal
        if has_started(view.table, identity.member):
            raise refusal
    if not _claim_cluster(config, identity.cluster):    # For example, --initial-cluster has grown.
        raise refusal
    log.info(f"this member is a founder of the new cluster {identity.cluster:x}")
    return identity


def _claim_cluster(config: Config, cluster: int, force: bool = False) -> bool:
    return bool(founding_record.claim(config.founding_configmap, "cluster", f"{cluster:x}", force))


def _directory_id_path(layout: Layout) -> Path:
    return Path(layout.member, "directory-id")


def _directory_id(layout: Layout) -> str:
    """Returns the random ID that a directory has until it gets an identity. It is durable."""
    path = _directory_id_path(layout)
    if not path.exists():
        with whole_file(path) as file:
            file.write(secrets.token_hex(16).encode())
    return path.read_text()


# --- joining --------------------------------------------------------------------------------------


def join(config: Config, layout: Layout, views: Iterable[View]) -> Identity:
    """Joins through the leader, which alone accepts the changes. Errors: NotYetError."""
    reasons = []
    for view in views:
        try:
            return _join_through(config, layout, view)
        except NotYetError as error:
            reasons.append(f"{view.url} {error}")
    raise NotYetError("joining needs a quorum, but "
                      + (", ".join(reasons) or "no other member responds"))


def _join_through(config: Config, layout: Layout, view: View) -> Identity:
    own = Member(random_u64() >> 1 or 1, "", tuple(sorted(config.initial_advertise_peer_urls)))
    former = view.table.holder_of(own.peer_urls)
    if former is not None:
        _change(config, layout, view, ChangeMember(0, MemberOp.REMOVE, former.id, b""))
        log.info(f"member {former.id:x} had this member's peer URL, and was removed")
        failpoint.hit("removed")
    _change(config, layout, view, ChangeMember(0, MemberOp.ADD, own.id, encode_members([own])))
    log.info(f"this member joins cluster {view.cluster:x} as the learner {own.id:x}")
    failpoint.hit("added")
    rows = [row for row in view.table.members.values() if row != former]
    founders = [Founder(row.id, row.name, row.peer_urls) for row in rows]
    founders.append(Founder(own.id, config.name, own.peer_urls))
    return Identity(config.name, own.id, view.cluster, tuple(sorted(founders)), joined=True)


def _change(config: Config, layout: Layout, view: View, change: ChangeMember) -> None:
    """Returns once the change is committed. Errors: NotYetError."""
    header = Header(PeerFrame.JOIN_REQUEST, view.cluster, 0, 0, 0)
    with relay_for(config, layout, [view.url]):
        response = request([view.route.url], header, change.encode(), PeerFrame.MEMBER_RESPONSE,
                           CHANGE_SECONDS + view.route.extra_seconds, PeerEndpoints(layout.run))
    if response is None:
        raise NotYetError("has not confirmed the change (does it run with --auto-join?)")
    code = Code(MemberChanged.decode(response[1]).code)
    if code == Code.NO_LEADER:
        raise NotYetError("has no leader")
    if code == Code.LEADER_CHANGED:
        raise NotYetError("is not the leader")
    if code == Code.MEMBER_EXIST:
        raise NotYetError(f"still hears from member {change.member:x}, which has this peer URL")
    if code != Code.OK:
        raise NotYetError(f'responds "{STATUS[code][1]}"')
