"""Live migration: replaces a running etcd cluster with kvnode, with a pause of a few seconds.

Three programs take part:

    the migrator       `kvnode migrate --follow`, beside each etcd member. It applies etcd's WAL to
                       a kvnode database, the *replica*. At the end it stops its etcd.
    the waiting node   `kvnode serve` on the migrator's directory. It serves once etcd has stopped.
    the *coordinator*  `kvnode migrate --finish`, on any one machine (`Finisher`). It leads the
                       cutover, a two-phase commit in which the migrators vote.

In the *shadow phase*, etcd still serves, and the replicas execute the same writes. A *failed
precondition* (`blocker`) is a reason why a member can't cut over, such as a replica that differs.

A *cutover attempt* begins when the coordinator raises the fence, which stops etcd's writes. It ends
with Go or Abort. After a Go, each migrator stops its etcd, and looks for a fence violation in its
WAL. If there is none, it *releases* the replica: it moves it to where the waiting node opens it.

A migrator's *stage* is how far it has come, as stored on its own disk. If a member has missed the
decision, the operator copies the other members' stages to it as *evidence*.

Start with docs/internals/live-migration.md and live_migration/protocol. docs/reference/glossary.md
defines the migrator, the cutover, the fence and a fence violation.
"""
