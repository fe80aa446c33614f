"""Lists all commands, without importing them. Callers: main, help, completion."""

from __future__ import annotations

from kvnode.cli.flags import Command


class Entry:
    """A command's heading and summary in the help, and where in kvnode.cli it is defined."""

    def __init__(self, heading: str, module: str, attribute: str, summary: str) -> None:
        self.heading = heading
        self.module = module
        self.attribute = attribute
        self.summary = summary


COMMANDS = {
    "get": Entry("Key-value", "kv", "get", "Reads a key, or a range of keys"),
    "put": Entry("Key-value", "kv", "put", "Writes a key"),
    "del": Entry("Key-value", "kv", "delete", "Deletes a key, or a range of keys"),
    "txn": Entry("Key-value", "txn", "txn", "Compares keys, then reads or writes, in one step"),
    "watch": Entry(
        "Key-value", "watch", "watch", "Prints changes of keys or prefixes as they happen"
    ),
    "compaction": Entry("Key-value", "kv", "compaction", "Discards old history, to free space"),
    "du": Entry("Key-value", "pipeline", "du", "Shows which folders and keys fill the store"),
    "ui": Entry("Key-value", "ui", "ui", "Shows keys, their history and the cluster in a browser"),
    "lease": Entry("Key-value", "lease", "lease", "Manages leases, which make keys expire"),
    "validate": Entry("Pipelines", "pipeline", "validate", "Checks files without a server"),
    "diff": Entry("Pipelines", "pipeline", "diff", "Shows what an import would change"),
    "import": Entry(
        "Pipelines", "pipeline", "import_command", "Publishes files as keys, all in one change"
    ),
    "history": Entry(
        "Pipelines", "pipeline", "history", "Lists who changed which keys, when and why"
    ),
    "blame": Entry("Pipelines", "pipeline", "blame", "Shows each key's last change and its author"),
    "revert": Entry("Pipelines", "pipeline", "revert", "Undoes one change from the history"),
    "rollback": Entry(
        "Pipelines", "pipeline", "rollback", "Returns a prefix to a revision or a time"
    ),
    "export": Entry(
        "Pipelines", "pipeline", "export", "Writes a prefix as JSONL, YAML, JSON or files"
    ),
    "render": Entry(
        "Programs", "sidecar", "render", "Keeps a file current from a template and a prefix"
    ),
    "exec": Entry(
        "Programs", "sidecar", "exec_command", "Runs a program with keys as its environment"
    ),
    "register": Entry(
        "Programs", "sidecar", "register", "Announces a service while its check passes"
    ),
    "lock": Entry("Concurrency", "lock", "lock", "Acquires a named lock"),
    "elect": Entry("Concurrency", "lock", "elect", "Elects a leader among your programs"),
    "member": Entry(
        "Cluster", "member", "member", "Lists, adds, removes, promotes, updates members"
    ),
    "endpoint": Entry(
        "Cluster", "endpoint", "endpoint", "Shows each endpoint's status, health or hash"
    ),
    "status": Entry(
        "Cluster", "endpoint", "overview", "Prints each member's role, size and history"
    ),
    "alarm": Entry("Cluster", "alarm", "alarm", "Lists and disarms alarms"),
    "defrag": Entry("Cluster", "maintenance", "defrag", "Shrinks the database files"),
    "upgrade": Entry(
        "Cluster", "upgrade", "upgrade", "Shows the members' versions, finishes upgrades"
    ),
    "downgrade": Entry(
        "Cluster", "alarm", "downgrade", "Makes the members report an older version of etcd"
    ),
    "move-leader": Entry(
        "Cluster", "member", "move_leader", "Transfers leadership to another member"
    ),
    "snapshot": Entry(
        "Cluster", "snapshot", "snapshot", "Saves, inspects and restores etcd snapshots"
    ),
    "backup": Entry(
        "Cluster", "backup", "backup", "Takes, checks and restores backups on disk or S3"
    ),
    "auth": Entry("Authentication", "auth", "auth", "Enables or disables authentication"),
    "role": Entry("Authentication", "auth", "role", "Manages roles and their permissions"),
    "user": Entry("Authentication", "auth", "user", "Manages users and their roles"),
    "session": Entry("Authentication", "auth", "session", "Ends the sessions of native clients"),
    "serve": Entry("Node", "node", "serve_command", "Runs a node in the foreground"),
    "dev": Entry("Node", "node", "dev", "Runs a cluster on this machine, for trying things out"),
    "config": Entry("Node", "node", "config", "Shows the flags that `serve` would run with"),
    "verify": Entry("Node", "maintenance", "verify", "Checks a data directory offline"),
    "wal": Entry("Node", "maintenance", "wal", "Reads and checks the log of a stopped node"),
    "recover": Entry("Node", "recover", "recover", "Recovers a cluster that has lost its quorum"),
    "migrate": Entry("Node", "snapshot", "migrate", "Converts an etcd data directory"),
    "zmq-key": Entry("Node", "node", "zmq_key", "Creates or shows a key for the native port"),
    "bench": Entry("Utility", "bench", "bench", "Generates load, and compares clusters"),
    "check": Entry("Utility", "check", "check", "Runs etcdctl's tests of speed and memory"),
    "conformance": Entry("Utility", "conformance", "conformance", "Tests a ZeroMQ client library"),
    "make-mirror": Entry("Utility", "mirror", "make_mirror", "Mirrors keys to another cluster"),
    "context": Entry(
        "Utility", "context", "context", "Saves endpoints and certificates under a name"
    ),
    "completion": Entry("Utility", "completion", "completion", "Prints a shell completion script"),
    "options": Entry("Utility", "completion", "options", "Lists the flags of all client commands"),
    "version": Entry("Utility", "node", "version", "Prints the version of kvnode"),
}


def load(name: str) -> Command | dict[str, Command]:
    """Imports a command, or its subcommands by name. The subcommand named "" is the default."""
    entry = COMMANDS[name]
    module = __import__(f"kvnode.cli.{entry.module}", fromlist=[entry.attribute])
    return getattr(module, entry.attribute)


def load_family(name: str) -> dict[str, Command]:
    """Imports a command and its subcommands. The keys are full names, such as "backup list"."""
    found = load(name)
    if isinstance(found, Command):
        return {name: found}
    return {f"{name} {word}".rstrip(): command for word, command in found.items()}


def by_heading() -> dict[str, dict[str, str]]:
    """Returns the summary of each command, by heading and then by name."""
    groups: dict[str, dict[str, str]] = {}
    for name, entry in COMMANDS.items():
        groups.setdefault(entry.heading, {})[name] = entry.summary
    return groups
