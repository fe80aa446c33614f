"""The compiled part of Raft, which every entry passes through: log, replication and commit."""
