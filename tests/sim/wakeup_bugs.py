"""Deliberate bugs that let a process sleep with work left. `bugs` lists and runs them.

A timer soon wakes each of these processes, so all responses stay correct.
"""

from unittest import mock

from pytest import MonkeyPatch as Patch

from kvnode.server.applier.applier import Applier
from kvnode.server.consensus.consensus import Consensus
from kvnode.server.gateway.reads.linearizable_reads import LinearizableReads


def applier_sleeps_between_batches(patch: Patch) -> None:
    """The applier requests no turn for the entries that did not fit into its batch."""
    original = Applier.apply

    def apply(applier: Applier, waited_us: int) -> None:
        with mock.patch.object(applier.loop, "turn_within", lambda seconds: None):
            original(applier, waited_us)

    patch.setattr(Applier, "apply", apply)


def consensus_sleeps_with_proposals(patch: Patch) -> None:
    """Consensus admits a turn's proposals only after it has passed on the waiting ones."""
    original = Consensus.end_turn

    def end_turn(consensus: Consensus) -> None:
        arrived, consensus.arrived = consensus.arrived, []
        original(consensus)
        consensus.arrived = arrived
        consensus.admit_arrived()

    patch.setattr(Consensus, "end_turn", end_turn)


def gateway_sleeps_with_reads(patch: Patch) -> None:
    """A turn that starts a batch of reads leaves the request for their read index to the next."""
    original = LinearizableReads.serve

    def serve(reads: LinearizableReads) -> None:
        if reads.queue.reads_waiting:
            original(reads)
        else:
            with mock.patch.object(reads.consensus, "send", lambda *_: False):
                original(reads)

    patch.setattr(LinearizableReads, "serve", serve)


WAKEUP_BUGS = [
    applier_sleeps_between_batches,
    consensus_sleeps_with_proposals,
    gateway_sleeps_with_reads,
]
