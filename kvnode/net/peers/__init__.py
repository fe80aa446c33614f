"""The connections between the members of a cluster, and the frames that cross them.

A member sends to each peer over two connections, so that a large entry never delays a heartbeat.
The *control connection* (`urgent`) carries heartbeats, votes and responses. The *bulk connection*
carries entries, proposals and snapshots.

A *blocked link* carries no Raft messages in either direction, because it seems to lose large
packets. An *MTU probe* is a PING that fills a whole packet, and a response to it ends the block.

Start with `peer_sockets`. `peer_header` and `peer_frames` have the bytes, `sender_check` decides
which frames are accepted, and `link_health` when a link is blocked.
"""
