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
    "get": Entry("Key-value", "etcdctl.kv", "get", "Reads a key, or a range of keys"),
    "put": Entry("Key-value", "etcdctl.kv", "put", "Writes a key"),
    "del": Entry("Key-value", "etcdctl.kv", "delete", "Deletes a key, or a range of keys"),
    "txn": Entry(
        "Key-value", "etcdctl.txn", "txn", "Compares keys, then reads or writes, in one step"
    ),
    "watch": Entry(
        "Key-value", "etcdctl.watch", "watch", "Prints changes of keys or prefixes as they happen"
    ),
    "compaction": Entry(
        "Key-value", "etcdctl.kv", "compaction", "Discards old history, to free space"
    ),
    "du": Entry(
        "Key-value", "pipeline.commands", "du", "Shows which folders and keys fill the store"
    ),
    "ui": Entry(
        "Key-value", "commands.ui", "ui", "Shows keys, their history and the cluster in a browser"
    ),
    "lease": Entry("Key-value", "etcdctl.lease", "lease", "Manages leases, which make keys expire"),
    "validate": Entry(
        "Pipelines", "pipeline.commands", "validate", "Checks files without a server"
    ),
    "diff": Entry("Pipelines", "pipeline.commands", "diff", "Shows what an import would change"),
    "import": Entry(
        "Pipelines",
        "pipeline.commands",
        "import_command",
        "Publishes files as keys, all in one change",
    ),
    "history": Entry(
        "Pipelines", "pipeline.commands", "history", "Lists who changed which keys, when and why"
    ),
    "blame": Entry(
        "Pipelines", "pipeline.commands", "blame", "Shows each key's last change and its author"
    ),
    "revert": Entry(
        "Pipelines", "pipeline.commands", "revert", "Undoes one change from the history"
    ),
    "rollback": Entry(
        "Pipelines", "pipeline.commands", "rollback", "Returns a prefix to a revision or a time"
    ),
    "export": Entry(
        "Pipelines", "pipeline.commands", "export", "Writes a prefix as JSONL, YAML, JSON or files"
    ),
    "render": Entry(
        "Programs",
        "commands.sidecar",
        "render",
        "Keeps a file current from a template and a prefix",
    ),
    "exec": Entry(
        "Programs",
        "commands.sidecar",
        "exec_command",
        "Runs a program with keys as its environment",
    ),
    "register": Entry(
        "Programs", "commands.sidecar", "register", "Announces a service while its check passes"
    ),
    "lock": Entry("Concurrency", "etcdctl.lock", "lock", "Acquires a named lock"),
    "elect": Entry("Concurrency", "etcdctl.lock", "elect", "Elects a leader among your programs"),
    "member": Entry(
        "Cluster", "etcdctl.member", "member", "Lists, adds, removes, promotes, updates members"
    ),
    "endpoint": Entry(
        "Cluster", "etcdctl.endpoint", "endpoint", "Shows each endpoint's status, health or hash"
    ),
    "status": Entry(
        "Cluster", "etcdctl.endpoint", "overview", "Prints each member's role, size and history"
    ),
    "alarm": Entry("Cluster", "etcdctl.alarm", "alarm", "Lists and disarms alarms"),
    "defrag": Entry("Cluster", "commands.maintenance", "defrag", "Shrinks the database files"),
    "upgrade": Entry(
        "Cluster", "commands.upgrade", "upgrade", "Shows the members' versions, finishes upgrades"
    ),
    "downgrade": Entry(
        "Cluster", "etcdctl.alarm", "downgrade", "Makes the members report an older version of etcd"
    ),
    "move-leader": Entry(
        "Cluster", "etcdctl.member", "move_leader", "Transfers leadership to another member"
    ),
    "snapshot": Entry(
        "Cluster", "etcdctl.snapshot", "snapshot", "Saves, inspects and restores etcd snapshots"
    ),
    "backup": Entry(
        "Cluster", "commands.backup", "backup", "Takes, checks and restores backups on disk or S3"
    ),
    "auth": Entry("Authentication", "etcdctl.auth", "auth", "Enables or disables authentication"),
    "role": Entry("Authentication", "etcdctl.auth", "role", "Manages roles and their permissions"),
    "user": Entry("Authentication", "etcdctl.auth", "user", "Manages users and their roles"),
    "session": Entry(
        "Authentication", "etcdctl.auth", "session", "Ends the sessions of native clients"
    ),
    "serve": Entry("Node", "commands.node", "serve_command", "Runs a node in the foreground"),
    "dev": Entry(
        "Node", "commands.node", "dev", "Runs a cluster on this machine, for trying things out"
    ),
    "config": Entry(
        "Node", "commands.node", "config", "Shows the flags that `serve` would run with"
    ),
    "verify": Entry("Node", "commands.maintenance", "verify", "Checks a data directory offline"),
    "wal": Entry(
        "Node", "commands.maintenance", "wal", "Reads and checks the log of a stopped node"
    ),
    "recover": Entry(
        "Node", "commands.recover", "recover", "Recovers a cluster that has lost its quorum"
    ),
    "migrate": Entry("Node", "etcdctl.snapshot", "migrate", "Converts an etcd data directory"),
    "zmq-key": Entry(
        "Node", "commands.node", "zmq_key", "Creates or shows a key for the native port"
    ),
    "bench": Entry("Utility", "commands.bench", "bench", "Generates load, and compares clusters"),
    "check": Entry("Utility", "etcdctl.check", "check", "Runs etcdctl's tests of speed and memory"),
    "conformance": Entry(
        "Utility", "commands.conformance", "conformance", "Tests a ZeroMQ client library"
    ),
    "make-mirror": Entry(
        "Utility", "etcdctl.make_mirror", "make_mirror", "Mirrors keys to another cluster"
    ),
    "context": Entry(
        "Utility", "commands.context", "context", "Saves endpoints and certificates under a name"
    ),
    "completion": Entry(
        "Utility", "commands.completion", "completion", "Prints a shell completion script"
    ),
    "options": Entry(
        "Utility", "commands.completion", "options", "Lists the flags of all client commands"
    ),
    "version": Entry("Utility", "commands.node", "version", "Prints the version of kvnode"),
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
