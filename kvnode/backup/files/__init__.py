"""The files of a backup archive: their names, their encoding, and where they are stored.

Read `archive` for snapshots, then `changes` and `records`. All of them write through `storage`.

  - A *change file* holds the events of consecutive revisions of one timeline.
  - A *small file* is a change file as the archiver first writes it, with about a second of changes.
  - A *merged file* is a change file that packs up to an hour of small files.
  - A *heartbeat file* is a small file without revisions. It says that the cluster was still idle.
  - A *revision marker* is an empty file among the small files. It says that a backup has a revision
    which the timeline has not reached.
  - An *archive record* is an empty file whose name states a fact, such as a backup's lineage.
"""
