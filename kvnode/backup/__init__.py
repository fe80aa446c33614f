"""Backups: verified copies of a cluster's state in a folder or an object store.

The modules here take snapshots, follow the changes, and decide what expires. `pipeline_source` lets
the pipeline read a backup archive. files/ has the formats, and restore/ finds what can be restored.
Start with docs/internals/backup-archive.md, which gives a reading order.

The glossary defines archiver, backup archive, timeline, lineage, retired lineage, recovery window
and snapshot backup. files/ names the kinds of file. These terms belong to this package:

  - A *change capture* is one watch whose events are written to a timeline's files.
  - A timeline's *tail* is the file with its newest revision.
  - A *revision poll* (`RevisionProbe`) is a linearizable read of the cluster's revision and auth
    epoch. The archiver makes one every second, to learn how far the archive must reach.
  - A *fingerprint* is a checksum of one revision's events and timestamp. A cloned VM has the same
    IDs as its original, but its later revisions have other fingerprints.
  - A *sync point* is an archived revision with its fingerprint. A cluster that has other events at
    that revision has diverged from the archive.
  - A *registered backup* is one whose name the cluster remembers. A clone lacks the names
    registered after it was made, so they distinguish the two even if fingerprints can't.
"""

from kvnode.base.extras import need

need("backup", "obstore", "a backup")
