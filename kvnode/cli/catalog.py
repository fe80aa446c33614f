"""Lists all commands, without importing them."""

from kvnode.cli.flags import Command

# Below each heading of the help: a command, its MODULE:ATTRIBUTE in kvnode.cli, and its summary.
_TABLE = """
Key-value
  get         etcdctl.kv:get          Reads a key, or a range of keys
  ls          commands.ls:ls          Lists the keys and subfolders of a folder
  put         etcdctl.kv:put          Writes a key
  del         etcdctl.kv:delete       Deletes a key, or a range of keys
  txn         etcdctl.txn:txn         Runs an atomic transaction (compare-and-swap)
  watch       etcdctl.watch:watch     Prints changes of keys or prefixes as they happen
  compaction  etcdctl.kv:compaction   Discards old history, to free space
  du          pipeline.disk_usage:du  Shows which folders and keys fill the store
  ui          commands.ui:ui          Shows keys, their history and the cluster in a browser
  lease       etcdctl.lease:lease     Manages leases, which make keys expire

Pipelines
  validate  pipeline.publish:validate        Checks files without a server
  diff      pipeline.publish:diff            Shows what an import would change
  import    pipeline.publish:import_command  Publishes files as keys, all in one change
  history   pipeline.history:history         Lists who changed which keys, when and why
  blame     pipeline.history:blame           Shows each key's last change and its author
  revert    pipeline.undo:revert             Undoes one change from the history
  rollback  pipeline.undo:rollback           Returns a prefix to a revision or a time
  export    pipeline.export:export           Writes a prefix as JSONL, YAML, JSON or files

Programs
  render    commands.sidecar:render        Keeps a file current from a template and a prefix
  exec      commands.sidecar:exec_command  Runs a program with keys as its environment
  register  commands.sidecar:register      Registers a service while it is healthy

Concurrency
  lock   etcdctl.lock:lock   Acquires a distributed lock
  elect  etcdctl.lock:elect  Elects a leader among your programs

Cluster
  member       etcdctl.member:member        Lists, adds, removes, promotes, updates members
  endpoint     etcdctl.endpoint:endpoint    Shows each endpoint's status, health or hash
  status       etcdctl.endpoint:overview    Prints each member's role, size and history
  top          commands.load:top            Shows which clients and keys load the cluster
  limit        commands.load:limit          Rate-limits a user or an address temporarily
  alarm        etcdctl.alarm:alarm          Lists and disarms alarms
  defrag       etcdctl.defrag:defrag        Shrinks the database files
  upgrade      commands.upgrade:upgrade     Shows the members' versions, finishes upgrades
  downgrade    etcdctl.downgrade:downgrade  Makes the members report an older version of etcd
  move-leader  etcdctl.member:move_leader   Transfers leadership to another member
  snapshot     etcdctl.snapshot:snapshot    Saves, inspects and restores etcd snapshots
  backup       commands.backup:backup       Takes, checks and restores backups on disk or S3

Authentication
  auth     etcdctl.auth:auth     Enables or disables authentication
  cert     commands.cert:cert    Creates and renews certificates for TLS
  role     etcdctl.auth:role     Manages roles and their permissions
  user     etcdctl.auth:user     Manages users and their roles
  session  etcdctl.auth:session  Ends the sessions of native clients

Node
  serve    commands.node:serve_command       Runs a node in the foreground
  dev      commands.node:dev                 Runs a cluster on this machine, for trying things out
  config   commands.node:config              Shows the flags that `serve` would run with
  verify   commands.verify:verify            Checks a data directory offline
  wal      commands.verify:wal               Reads and checks the WAL of a stopped node
  recover  commands.recover:recover          Recovers a cluster that has lost its quorum
  migrate  commands.migrate:migrate          Migrates from etcd, live or offline
  zmq-key  commands.node:zmq_key             Creates or shows a key for the native port

Utility
  bench        commands.bench:bench              Generates load, and compares clusters
  check        etcdctl.check:check               Runs etcdctl's tests of speed and memory
  conformance  commands.conformance:conformance  Tests a ZeroMQ client library
  make-mirror  etcdctl.make_mirror:make_mirror   Mirrors keys to another cluster
  context      commands.context:context          Saves endpoints and certificates under a name
  completion   etcdctl.completion:completion     Prints a shell completion script
  options      etcdctl.completion:options        Lists the flags of all client commands
  version      commands.node:version             Prints the version of kvnode
"""


class CatalogEntry:
    """A command's heading and summary in the help, and where in kvnode.cli it is defined."""

    def __init__(self, heading: str, module: str, attribute: str, summary: str) -> None:
        self.heading = heading
        self.module = module
        self.attribute = attribute
        self.summary = summary


def _parse_table() -> dict[str, CatalogEntry]:
    entries = {}
    for section in _TABLE.strip().split("\n\n"):
        heading, *rows = section.splitlines()
        for row in rows:
            name, place, summary = row.split(maxsplit=2)
            module, attribute = place.split(":")
            entries[name] = CatalogEntry(heading, module, attribute, summary)
    return entries


COMMANDS = _parse_table()


def load(name: str) -> Command | dict[str, Command]:
    """Imports a command, or its subcommands by name. The subcommand named "" is the default."""
    entry = COMMANDS[name]
    module = __import__(f"kvnode.cli.{entry.module}", fromlist=[entry.attribute])
    command_or_group: Command | dict[str, Command] = getattr(module, entry.attribute)
    return command_or_group


def load_family(name: str) -> dict[str, Command]:
    """Imports a command and its subcommands. The keys are full names, such as "backup list"."""
    command_or_group = load(name)
    if isinstance(command_or_group, Command):
        return {name: command_or_group}
    return {f"{name} {word}".rstrip(): command for word, command in command_or_group.items()}


def by_heading() -> dict[str, dict[str, str]]:
    """Returns the summary of each command, by heading and then by name."""
    groups: dict[str, dict[str, str]] = {}
    for name, entry in COMMANDS.items():
        groups.setdefault(entry.heading, {})[name] = entry.summary
    return groups
