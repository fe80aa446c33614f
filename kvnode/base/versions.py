"""The versions that kvnode reports to etcd's clients, and the format version that members exchange.

etcd's clients enable features by version. For example, Kubernetes checks `Status.version` before it
uses progress requests. So kvnode reports the etcd release whose API it implements. Its own version,
`kvnode.__version__`, appears in the banner, the log, `--version` and the native protocol.
"""

from __future__ import annotations

ETCD_VERSION = "3.7.1"
"""Reported in Status.version, in `etcdserver` of /version, and by `kvnode --version`."""

ETCD_CLUSTER_VERSION = "3.7.0"
"""The version that all members support. Reported in `etcdcluster` of /version."""

ETCD_STORAGE_VERSION = "3.7.0"
"""The version of the storage schema. Reported in Status.storageVersion and in /version."""

API_VERSION = "3.7"
"""The API version as etcdctl prints it."""

FORMAT = 2
"""The newest format of log entries, and of frames between members, that this kvnode reads. It
writes the format that every member reads (`state/members`)."""

FRAME_FORMAT_MIN = 2
"""The oldest format of frames. A member that reads only format 1 would skip entries with stamps."""
