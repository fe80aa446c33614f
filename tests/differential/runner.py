"""Sends the same steps to two servers and compares every response.

This module provides the targets (etcd over gRPC, kvnode over the native protocol), the comparison,
and the shrinking of failing sequences for test_differential.py.

Invariants:
1. Both servers are fresh, get the same requests in the same order, and see a batch's writes in
   the order they were given.
2. A result is (gRPC status, text, response message). The comparison ignores only cluster_id,
   member_id and raft_term in the outermost header, a lease's remaining TTL, and the order of its
   keys. It also allows the leases that etcd leaves out with keys_only.
"""

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

import grpc
from google.protobuf import text_format

from kvnode.base.codes import Kind
from kvnode.client.credentials import Credentials
from kvnode.proto import rpc_pb2 as pb
from tests.differential.generator import Generator, Op, Step
from tests.support.clients.channel_pool import open_pool
from tests.support.clients.outcomes import start_all

RESPONSES = {
    Kind.PUT: pb.PutResponse,
    Kind.RANGE: pb.RangeResponse,
    Kind.DELETE_RANGE: pb.DeleteRangeResponse,
    Kind.TXN: pb.TxnResponse,
    Kind.COMPACT: pb.CompactionResponse,
    Kind.LEASE_GRANT: pb.LeaseGrantResponse,
    Kind.LEASE_REVOKE: pb.LeaseRevokeResponse,
    Kind.LEASE_TIME_TO_LIVE: pb.LeaseTimeToLiveResponse,
}
METHODS = {
    Kind.PUT: "KV/Put",
    Kind.RANGE: "KV/Range",
    Kind.DELETE_RANGE: "KV/DeleteRange",
    Kind.TXN: "KV/Txn",
    Kind.COMPACT: "KV/Compact",
    Kind.LEASE_GRANT: "Lease/LeaseGrant",
    Kind.LEASE_REVOKE: "Lease/LeaseRevoke",
    Kind.LEASE_TIME_TO_LIVE: "Lease/LeaseTimeToLive",
}
CALL_SECONDS_MAX = 60.0
LINE_CHARS_MAX = 3000
_RUN = re.compile(r"(\w)\1{11,}")


class Answer(NamedTuple):
    """The result of one request. `response` is None unless `grpc` is 0."""

    grpc: int
    text: str
    response: Any


class Target(Protocol):
    """A client that sends a step and returns one result per request."""

    def send(self, step: Step) -> list[Answer]: ...


Start = Callable[[], AbstractContextManager[Target]]


class EtcdTarget:
    """Real etcd over gRPC; the bytes of requests and responses go through untouched."""

    def __init__(self, endpoint: str, tls: Credentials | None = None) -> None:
        self._errors = grpc.RpcError
        limit = 64 << 20
        self._channel = open_pool(
            endpoint,
            tls,
            options=[
                ("grpc.max_send_message_length", limit),
                ("grpc.max_receive_message_length", limit),
            ],
        )
        self._calls = {
            kind: self._channel.unary_unary(f"/etcdserverpb.{name}")
            for kind, name in METHODS.items()
        }

    def send(self, step: Step) -> list[Answer]:
        return [self._one(op) for op in step]

    def _one(self, op: Op) -> Answer:
        try:
            body = self._calls[op.kind](op.message.SerializeToString(), timeout=CALL_SECONDS_MAX)
        except self._errors as error:
            return Answer(error.code().value[0], error.details() or "", None)
        return Answer(0, "", RESPONSES[op.kind].FromString(body))

    def close(self) -> None:
        """Closes the connection."""
        self._channel.close()


class KvnodeTarget:
    """A kvnode node over the native protocol.

    A step's requests are pipelined in one message, in groups of 16, or in one message each. So a
    step becomes either one log entry or several that are in flight together.
    """

    def __init__(self, endpoint: str) -> None:
        from kvnode.base.errors import RequestError
        from kvnode.client.client import Client

        self._errors = RequestError
        self._client = Client(endpoint, timeout=CALL_SECONDS_MAX)

    def send(self, step: Step) -> list[Answer]:
        bodies = [(op.kind, op.message.SerializeToString()) for op in step]
        if len(bodies) == 1:
            kind, body = bodies[0]
            return [self._answer(kind, lambda: self._client.call(kind, body))]
        per_message = (len(bodies), 16, 1)[len(bodies) % 3]
        tickets = []
        for first in range(0, len(bodies), per_message):
            tickets += start_all(self._client, bodies[first : first + per_message])
        return [
            self._answer(kind, ticket.result)
            for (kind, _), ticket in zip(bodies, tickets, strict=True)
        ]

    def _answer(self, kind: Kind, get: Callable[[], bytes]) -> Answer:
        try:
            body = get()
        except self._errors as error:
            return Answer(int(error.grpc), error.text, None)
        return Answer(0, "", RESPONSES[kind].FromString(body))

    def close(self) -> None:
        """Closes the connection."""
        self._client.close()


class Mismatch(NamedTuple):
    """Where two servers differed: request `op_index` of step `step_index`."""

    step_index: int
    op_index: int
    op: Op
    expected: Answer
    found: Answer

    def __str__(self) -> str:
        return (
            f"step {self.step_index} request {self.op_index}: {show(self.op)}\n"
            f"  expected {show_answer(self.expected)}\n  found    {show_answer(self.found)}"
        )


class Report(NamedTuple):
    """The steps of a run, its request count, its error counts by text, and its first mismatch."""

    steps: list[Step]
    requests: int
    texts: dict[str, int]
    mismatch: Mismatch | None


def comparable(answer: Answer) -> tuple[int, str, bytes]:
    """Returns the result without the fields that differ between any two clusters."""
    if answer.response is None:
        return answer.grpc, answer.text, b""
    message = type(answer.response)()
    message.CopyFrom(answer.response)
    for name in ("cluster_id", "member_id", "raft_term"):
        message.header.ClearField(name)
    if isinstance(message, pb.LeaseTimeToLiveResponse):
        message.TTL = min(message.TTL, 0)  # depends on timing
        message.keys.sort()  # etcd returns them in any order
    return answer.grpc, answer.text, message.SerializeToString(deterministic=True)


def copy_omitted_leases(request: Any, expected: Any, found: Any) -> None:
    """Gives `expected` the leases that etcd leaves out with keys_only (etcd#22209)."""
    if isinstance(request, pb.RangeRequest):
        if request.keys_only and request.sort_target != pb.RangeRequest.VALUE:
            for theirs, ours in zip(expected.kvs, found.kvs, strict=False):
                theirs.lease = theirs.lease or ours.lease
    elif isinstance(request, pb.TxnRequest):
        branch = request.success if expected.succeeded else request.failure
        for op, theirs, ours in zip(branch, expected.responses, found.responses, strict=False):
            copy_omitted_leases(op.request_range, theirs.response_range, ours.response_range)
            copy_omitted_leases(op.request_txn, theirs.response_txn, ours.response_txn)


def compare(
    steps: Iterator[Step] | Sequence[Step],
    reference: Target,
    subject: Target,
    observe: Callable[[int], None] = lambda revision: None,
    known_refusal: str | None = None,
) -> Report:
    """Sends the steps to both targets and stops at the first mismatch.

    If the subject refuses a whole step with the text `known_refusal`, the reference does not get
    that step. The later responses then show that the refusal has changed nothing.
    """
    sent: list[Step] = []
    texts: dict[str, int] = {}
    requests = 0
    for number, step in enumerate(steps):
        sent.append(step)
        requests += len(step)
        found = subject.send(step)
        is_refused = all(answer.text == known_refusal for answer in found)
        expected = found if is_refused else reference.send(step)
        for at, (op, left, right) in enumerate(zip(step, expected, found, strict=True)):
            if left.response is not None and right.response is not None:
                copy_omitted_leases(op.message, left.response, right.response)
            if comparable(left) != comparable(right):
                return Report(sent, requests, texts, Mismatch(number, at, op, left, right))
            texts[left.text] = texts.get(left.text, 0) + 1
            if left.response is not None:
                observe(left.response.header.revision)
    return Report(sent, requests, texts, None)


def run(seed: int, requests_min: int, reference: Start, subject: Start) -> Report:
    """Runs at least `requests_min` requests from a seed on fresh servers."""
    generator = Generator(seed)

    def steps() -> Iterator[Step]:
        sent = 0
        while sent < requests_min:
            step = generator.step()
            sent += len(step)
            yield step

    with reference() as left, subject() as right:
        return compare(steps(), left, right, generator.observe)


def shorten(steps: list[Step], reference: Start, subject: Start, seconds_max: float) -> list[Step]:
    """Shrinks a failing sequence by dropping chunks of it, for up to `seconds_max`."""
    deadline = time.monotonic() + seconds_max
    # Always keep the last step, which is the one that differed. First try to split the batches.
    best = steps
    singles = [[op] for step in steps for op in step]

    def fails(candidate: list[Step]) -> list[Step] | None:
        with reference() as left, subject() as right:
            report = compare(candidate, left, right)
        return report.steps if report.mismatch else None

    best = fails(singles) or best
    chunk = max(len(best) // 2, 1)
    while time.monotonic() < deadline:
        at, shorter = 0, False
        while at < len(best) - 1 and time.monotonic() < deadline:
            found = fails(best[:at] + best[at + chunk :]) if at + chunk < len(best) else None
            if found:
                best, shorter = found, True
            else:
                at += chunk
        if chunk == 1 and not shorter:
            break
        chunk = max(chunk // 2, 1)
    return best


def show(op: Op) -> str:
    """Formats a request on one line."""
    return f"{op.kind.name} {{{_line(op.message)}}}"


def show_answer(answer: Answer) -> str:
    """Formats a result on one line."""
    return (
        f"status {answer.grpc} {answer.text!r}"
        if answer.response is None
        else _line(answer.response)
    )


def _line(message: Any) -> str:
    """Formats a message, abbreviating long runs of one byte as `X*length`."""
    text = text_format.MessageToString(message, as_one_line=True)
    return _RUN.sub(lambda run: f"{run[1]}*{len(run[0])}", text)[:LINE_CHARS_MAX]


def explain(
    seed: int, report: Report, reference: Start, subject: Start, seconds_max: float = 30.0
) -> str:
    """Describes a failed run: its seed, the mismatch, and the shortest failing sequence found."""
    shortest = shorten(report.steps, reference, subject, seconds_max)
    lines = [f"seed {seed}: results differ after {report.requests} requests", str(report.mismatch)]
    with reference() as left, subject() as right:
        again = compare(shortest, left, right)
    lines.append(f"shortened to {len(shortest)} steps:")
    lines += [f"  {number}: {show(op)}" for number, step in enumerate(shortest) for op in step]
    lines.append(str(again.mismatch))
    return "\n".join(lines)
