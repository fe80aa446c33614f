"""Fixed sequences of faults that expose rare bugs of Raft."""

from tests.unit.raft.scripts import Script, play_lines

SCENARIOS: dict[str, str] = {
    # Member 2 votes for 1 and crashes. Then 3 requests its vote in the same term.
    "vote survives a crash": """
        cluster 3 pre_vote=False check_quorum=False
        settle
        campaign 1 / ready 1 / persist 1 / drop 1->3
        deliver 1->2 / ready 2 / persist 2 / crash 2 / restart 2
        campaign 3 / ready 3 / persist 3 / drop 3->1
        deliver 3->2 / ready 2 / persist 2
        deliver 2->3 / ready 3 / deliver 2->1 / ready 1
    """,
    # The leader sent an entry, one of two followers has it, and the leader's write is lost.
    "the leader's copy counts only when durable": """
        cluster 3
        settle
        campaign 1 / settle
        propose 1 a / ready 1 / drop 1->3
        deliver 1->2 / ready 2 / persist 2 / deliver 2->1 / ready 1
        deliver 1->2 / settle-one 2 / drop 1->3
        crash 1 / restart 1 / cut 2 1 / cut 2 3
        tick 3 10 / campaign 3 / settle
        propose 3 b / settle
    """,
    # A new leader counts replicas of an older term's entry, which a later leader can still replace.
    "an older term's entry is not committed by counting replicas": """
        cluster 5 pre_vote=False check_quorum=False
        settle
        campaign 1 / settle
        propose 1 a / ready 1 / persist 1 / deliver 1->2 / drop / ready 2 / persist 2 / drop
        crash 1 / crash 2
        campaign 5 / settle
        cut 5 3 / cut 5 4 / propose 5 b / settle / crash 5 / reconnect
        restart 1 / restart 2
        campaign 1 / settle
        status
    """,
    # A candidate crashes while its vote and its newest entries are still only in memory.
    "vote requests wait until the candidate's vote is durable": """
        cluster 3 pre_vote=False check_quorum=False
        settle
        campaign 1 / settle
        propose 1 a / ready 1 / persist 1 / deliver / ready 2 / persist 2 / deliver 2->1 / ready 1
        deliver 1->2 / settle-one 2 / settle-one 1 / drop
        ready 3 / campaign 3 / ready 3 / deliver 3->2 / settle-one 2
        crash 3 / restart 3 / crash 1
        campaign 3 / ready 3 / persist 3 / deliver 2->3 / ready 3 / persist 3
        deliver / settle
    """,
    # An old disk is restored. Its log has the length that the leader expects, but a different tail.
    "a heartbeat commits only matching entries": """
        cluster 3
        settle
        campaign 1 / settle
        cut 1 2 / cut 1 3 / propose 1 x / settle-one 1 / image 1
        tick 2 11 / tick 3 11 / campaign 2 / settle / reconnect / tick 2 / settle
        crash 1 / old 1 / restart 1 / tick 2 / settle
    """,
    # An entry is replaced while it is being written.
    "a replaced entry's write does not make the new entry durable": """
        cluster 5 pre_vote=False check_quorum=False
        settle
        campaign 1 / settle
        propose 1 a / ready 1 / deliver 1->3 / ready 3 / drop / crash 1
        campaign 2 / ready 2 / persist 2 / deliver 2->4 / deliver 2->5 / drop
        settle-one 4 / settle-one 5 / deliver / tick 2 / ready 2
        copy 2->3 append / deliver 2->3 heartbeat / ready 3 / deliver 2->3 append 1 / ready 3
        persist 3 2 / deliver 2->3 append / ready 3
    """,
    "a follower learns of a commit without a tick": """
        cluster 3
        settle
        campaign 1 / settle
        propose 1 a / settle / expect-idle
    """,
    "a read needs no tick if the quickest follower dies": """
        cluster 3
        settle
        campaign 1 / settle / tick 1 / settle
        crash 2 / read 1 r / settle / expect-idle
    """,
    # In the remaining ones, member 1 does not know that a newer leader has committed a write.
    "a former voter confirms no read": """
        cluster 4 pre_vote=False check_quorum=False
        settle
        campaign 1 / settle / tick 1 / settle / change 1 ~2 / settle
        cut 1 3 / cut 1 4 / cut 2 3 / cut 2 4 / campaign 3 / settle / propose 3 a / settle
        read 1 r1 / settle / read 2 r2 / settle
    """,
    "two of five voters confirm no read": """
        cluster 5 pre_vote=False check_quorum=False
        settle
        campaign 1 / settle
        cut 1 3 / cut 1 4 / cut 1 5 / cut 2 3 / cut 2 4 / cut 2 5
        campaign 3 / settle / propose 3 a / settle
        read 2 r / settle
    """,
    "a follower's request confirms only its own reads": """
        cluster 3 pre_vote=False check_quorum=False
        settle
        campaign 1 / settle / read 2 early / ready 2
        campaign 3 / settle-one 3 / deliver 3->2 / settle-one 2 / deliver 2->3 / settle-one 3
        deliver 3->2 / settle-one 2 / deliver 2->3 / settle-one 3
        read 1 late / deliver 2->1 / ready 1
    """,
}


def play(text: str) -> None:
    """Runs a scenario. A failed check raises an exception."""
    lines = [line for row in text.strip().splitlines() for line in row.split("/")]
    play_lines(Script(), lines)
