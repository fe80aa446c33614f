"""Raft without network, disk or clock.

`node.RaftNode` accepts messages, ticks and proposals. It returns one *Ready* at a time: all that
the caller now has to write, send and apply.

The *configuration* is the set of voters and learners. A *read index* is the commit index that a
linearizable read must wait for. The leader confirms it with a round of heartbeats. A *quorum-only
round* (`narrow`) saves messages: it asks only the followers that made up the last quorum.

Reading order: the values (types, events, configuration, config), the parts of the state (log,
progress, state), the rules (quorum, transitions, reads, replication, election, heartbeats,
membership), and the interface (ready, node). `codec` has the wire format.

The caller's contract
---------------------

After each turn of the loop, call `ready()` until it returns None. Handle each Ready in this order:

1. Publish `soft_state` and `RaftNode.sole_voter`. The gateways' shared counter, which holds that
   flag and the commit index, must be stored before anything below is sent. Log `election_events`.
2. Send `messages`. They depend only on durable state.
3. If `needs_persist` is set, queue these for the log, in the order of `number`: `configuration`,
   `snapshot` (the log restarts after it), `entries` (an existing index replaces that entry and all
   later ones), `hard_state`. A Ready must be durable as a whole: its hard state and configuration
   must not be missing where its entries are found.
   When this Ready and all earlier ones are durable (they may share an fsync), send their
   `messages_after_persist` and call `on_persisted` with the highest `number`.
   `needs_persist` with nothing to write means that the messages wait for earlier writes.
4. Apply `committed`, then call `on_applied(index)`. These entries were returned earlier in
   `entries`, or were in the storage at startup.
5. Serve each of `read_states` once the state machine has applied its `index`.
6. For each member in `snapshot_requests`, transfer a snapshot's bytes, call `send_snapshot`, and
   finally `report_snapshot`. The receiver passes the SNAPSHOT message to `step` only when it has
   verified the bytes. Its next Ready contains `snapshot`. Once that record is durable, the state
   machine installs the snapshot instead of applying what earlier Readies had in `committed`.

The storage may drop applied entries, but only through the log's queue, so that everything from
earlier Readies (such as a configuration) is durable first.

Messages may be lost, repeated or reordered. Call `tick()` at a steady rate. A configuration change
takes effect on each member when it is committed there.

A quorum-only round stalls if one of its followers is silent. So if `reads.narrow` stays set for a
few milliseconds, call `send_heartbeats()`. That only shortens a wait, which the next tick would end
too.

A node starts from the storage, the last durable hard state, configuration and snapshot record, and
the applied index. A sole voter calls `campaign()` at once. In a new cluster, entry 1 (term 1) of
every initial member holds the initial configuration and counts as committed.

Not handled here: addresses, the transfer of snapshot bytes, and compaction. The storage drops the
entries that neither followers (`Progress.keep_from`) nor the state machine need.
"""
