"""What the simulator claims to make the members go through.

An injected fault proves nothing if it misses. For example, a full disk once only ever failed a
flush, and never raised NOSPACE. So each effect is counted where a member meets it: in its frames,
its Raft log, its responses or its state. `Faults.kinds` names the effect of each kind of fault, and
`test_effects` fails if one never occurs.
"""

from enum import Enum


class Effect(Enum):
    # Processes
    WAL_REPLAY = "a restart replays the WAL"
    POWER_LOSS = "a power cut loses unsynced bytes"
    CLUSTER_RESTART = "a member restarts while all others are down"
    FAILPOINT = "a process crashes at a failpoint"
    MEMTABLE_FAILPOINT = "an applier crashes at a failpoint of the memtables"
    NEW_CONSENSUS = "an applier connects to a new consensus"
    NEW_APPLIER = "an applier starts beside a running consensus"
    GATEWAY_EXIT = "consensus loses a gateway"
    CONSENSUS_STALL = "consensus resumes after a stall"
    GATEWAY_STALL = "a gateway resumes after a long stall"
    GATEWAY_QUEUE = "frames queue up for a slow gateway"
    APPLY_LAG = "committed entries queue up for a slow or frozen applier"
    CLOCK_DRIFT = "Raft ticks over 30% too fast"

    # The network
    LEADER_LOST = "a member has no leader in a partition"
    ONE_WAY_FRAME = "a member receives a frame that it can't answer"
    MESSAGE_GAP = "a message arrives after a lost one"
    REPEATED_MESSAGE = "a message arrives twice"
    REORDERED_MESSAGE = "a message arrives after a later one"
    DELAYED_MESSAGE = "a message arrives over a slow link"
    RECONNECTION = "consensus handles a reset connection"
    EXIT_NOTIFICATION = "consensus is told that another member has exited"
    ELECTION = "a member becomes the leader"
    DEPOSED_LEADER_READ = "a leader has a read although it has been replaced"
    LATE_READ_INDEX = "a read index arrives after its reads have timed out"

    # Disks
    SLOW_FSYNC = "an fsync of the WAL takes over 0.1 s"
    DISK_ERROR = "consensus exits after a disk error"
    FAILED_FLUSH = "a flush meets a full disk"
    DISK_FULL_REFUSAL = "a write is refused because a disk is full"
    REFUSED_PROPOSAL = "consensus refuses a proposal for lack of space"
    WAL_WITHOUT_ROOM = "a WAL has no room for the next entry"
    NOSPACE_RAISED = "NOSPACE is raised"
    NOSPACE_REFUSAL = "a write fails under NOSPACE"
    NOSPACE_CLEARED = "NOSPACE is cleared"
    OLD_DISK = "a member with an old disk is stopped"
    OLD_COPY_REFUSED = "a member refuses an older copy of another"
    QUARANTINE = "a member enters quarantine"
    REPAIR = "a snapshot ends a quarantine"
    SNAPSHOT = "a lagging member installs a snapshot"
    FLUSH = "a memtable is flushed"
    WRITE_STALL = "writes wait for a flush"
    MEMTABLE_BYPASS = "a transaction is too large for a memtable"

    # Maintenance
    CLEAN_STOP = "all processes of a member stop cleanly"
    TRANSFER_AT_STOP = "a stopping leader steps down in time"
    FAILED_TRANSFER_AT_STOP = "a leader of several voters stops without a successor"
    ROLLING_RESTART = "all members serve again after a rolling restart"
    MEMBER_ADDED = "MemberAdd succeeds"
    MEMBER_PROMOTED = "MemberPromote succeeds"
    MEMBER_UPDATED = "MemberUpdate succeeds"
    MEMBER_REMOVED = "MemberRemove succeeds"
    LEADER_MOVED = "MoveLeader succeeds"
    REFUSED_CHANGE = "a membership change is refused"
    OVERLAPPING_CHANGE = "Raft refuses a second membership change"
    CHANGE_IN_PARTITION = "a partition keeps a membership change from committing"
    ONE_VOTER_LEFT = "a cluster shrinks to one voter"
    DEFRAGMENTATION = "a defragmentation completes"
    USER_CHANGE = "a change of users or roles succeeds"

    # Reads, writes and watches
    WRITE_TIMEOUT = "a write times out in a gateway"
    EXPIRED_PROPOSAL = "consensus refuses a proposal after its deadline"
    ABANDONED_WRITE = "a write is executed although its client has given up"
    QUEUED_WRITE = "a write waits in its gateway's queue"
    SOLE_VOTER_READ = "a sole voter serves a linearizable read"
    PHYSICAL_COMPACTION = "a physical compaction succeeds"
    LONG_READ = "a read outlasts a compaction of its revision"
    WATCH_EVENT = "a watch receives events"
    COMPACTED_WATCH = "a compaction cancels a watch"
    GC_WAITS_FOR_WATCH = "garbage collection waits for a watch"

    # Leases
    MANY_LEASES = "a leader has 16 leases or more"
    KEEP_ALIVE = "a keep-alive renews a lease"
    LATE_KEEP_ALIVE = "a keep-alive renews a lease in the last quarter of its TTL"
    FAILED_KEEP_ALIVE = "a keep-alive gets a TTL of 0"
    KEEP_ALIVE_AT_STOP = "a keep-alive reaches a stopping leader"
    TIME_TO_LIVE = "TimeToLive reports a living lease"
    LEASE_EXPIRY = "a lease expires"
    EXPIRY_AT_APPLIER_EXIT = "an applier exits before it has applied an expiry"
    CHECKPOINT = "a lease is checkpointed"
    CHECKPOINT_AT_STOP = "a stopping leader checkpoints its leases"
    CLEARED_CHECKPOINT = "a keep-alive clears a checkpoint"
    LEASE_TIME_PAUSE = "a leader's lease time pauses"
