"""The versions that kvnode reports to etcd's clients, and the formats of a cluster's data.

etcd's clients enable features by version. For example, Kubernetes checks `Status.version` before it
uses progress requests. So kvnode reports the etcd release whose API it implements. Its own version,
`kvnode.__version__`, appears in the banner, the server log, `--version` and the native protocol.

One format is in force for a whole cluster, and all members write it, whatever their version. The
member table stores it. Only `kvnode upgrade finish` raises it (server/consensus/upgrade).
"""

from kvnode.base.errors import NewerFormatError

ETCD_VERSION = "3.7.5"
"""Reported in Status.version, in `etcdserver` of /version, and by `kvnode --version`."""

ETCD_CLUSTER_VERSION = "3.7.0"
"""The version that all members support. Reported in `etcdcluster` of /version."""

ETCD_STORAGE_VERSION = "3.7.0"
"""The version of the storage schema. Reported in Status.storageVersion and in /version."""

API_VERSION = "3.7"
"""The API version as etcdctl prints it."""

FORMAT = 4
"""The newest format that this kvnode reads and writes. See docs/internals/common-changes.md."""

FORMAT_FIRST = 2
"""The oldest format. A member writes it until it knows the format in force."""

FORMAT_FREE_PASSES = 3
"""From this format on, a request's first passes over its keys are free (_core/txn/passes)."""

FORMAT_STORE_ID = 3
"""From this format on, a store has a random ID (state/members)."""

FORMAT_GRANT_REPLACES = 3
"""From this format on, a grant replaces every permission with its range (_core/auth/users)."""

FORMAT_LEASE_OWNERS = 3
"""From this format on, a lease remembers who granted it (_core/lease/owners)."""

FORMAT_INDEX_CHECKSUMS = 4
"""From this format on, each entry of the key index gets a CRC (_core/state/index_checksums)."""

FORMAT_PAGE_CHUNKS = 4
"""From this format on, a large record is cut into chunks of one page (_core/mvcc/records)."""

FORMAT_METADATA = 4
"""From this format on, a publication can set the metadata of a key (_core/mvcc/key_metadata)."""

FORMAT_GRANT_INDEX = 4
"""From this format on, a lease remembers the Raft log index of its grant (_core/lease/leases)."""

FORMAT_BACKUP_NAMES = 4
"""From this format on, a store remembers the names of its backups (_core/state/backup_names)."""

BACKUP_NAMES_MAX = 256
"""It remembers this many. All members must agree on that, so another number needs a format."""


def require_readable(what: str, format: int) -> None:
    """Raises NewerFormatError if this kvnode can't read `what`, which has this format."""
    if format > FORMAT:
        raise NewerFormatError(what, format, FORMAT)
