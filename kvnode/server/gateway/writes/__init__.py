"""Takes a client's write to consensus, and turns its result into a response.

Read the modules in the order in which a write passes them:

    write_scheduler  decides when it may start, with `write_estimates` and `write_shares`
    proposer         batches it into a proposal (server/consensus)
    open_proposals   sends that proposal, and resends it if it is lost
    open_writes      answers the client when the applier's result arrives

A write is *open* from its proposal to its response. A proposal is *sealed* once it takes no more
writes, and can be sent.

A range operation in a write may keep the applier busy for seconds, so a node limits how many are
open. The unit of that limit is the *scan*. Each such operation counts as one scan. Under a memory
limit, a large delete counts as more, in proportion to the memory that it needs.

See the glossary for session, deduplication window and write window, and _core/state for request
group and sequence. docs/internals/write-waits.md lists every reason why a write waits.
"""
