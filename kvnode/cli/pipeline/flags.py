"""The flags that `import`, `diff` and their relatives share."""

import os
import re
from collections.abc import Iterable
from itertools import chain
from typing import TYPE_CHECKING

from kvnode.base.limits import REQUEST_BYTES_CEILING, REQUEST_BYTES_DEFAULT
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, Flag, choice, number, positional, refuse_both, size, switch, when
from kvnode.cli.message_flag import MESSAGE
from kvnode.cli.progress_bar import PROGRESS_FLAGS

if TYPE_CHECKING:
    from kvnode.client.client import Client
    from kvnode.pipeline import Plan
    from kvnode.pipeline.keys import KeyPatterns
    from kvnode.pipeline.recorded_past import RecordedPast

WHEN_HELP = "a revision, or a time such as 2027-01-05T12:00Z or 2h (ago)"


def _parse_max_deletes(text: str) -> str:
    from kvnode.pipeline.deletion_limits import parse_limit

    parse_limit(text)
    return text


def _parse_prefix(text: str) -> bytes:
    if not text:
        raise ValueError("it is empty, as from a variable that is not set, and would mean all keys")
    return os.fsencode(text)


def parse_documents(text: str | None) -> str | list[int | str] | None:
    """Parses the value of --documents. Errors: Fault."""
    if text is None or text == "all":
        return text
    items = text.split(",")
    if "all" in items or not all(re.fullmatch(r"\w[\w.+@-]{0,99}", item) for item in items):
        raise Fault("--documents must be all, or numbers and profiles such as 1,3", EXIT_ARGS)
    return [int(item) if item.isdecimal() else item for item in items]


def single_argument(args: Args) -> str:
    """Returns the argument that a command takes in place of --prefix, or "". Errors: Fault."""
    argument = "".join(positional(args, 0, "give only one key or folder", optional=1))
    if argument and args.prefix:
        raise Fault("give either an argument or --prefix, not both", EXIT_ARGS)
    return argument


def key_or_folder(args: Args) -> tuple[bytes, bytes]:
    """Returns the key and the prefix that were given. At most one is set. Errors: Fault.

    An argument is a folder only if it ends with a slash. The key /shop/ is in the folder /shop/.
    """
    argument = os.fsencode(single_argument(args))
    if args.positional and not argument:
        raise Fault("the argument is empty, as from a variable that is not set", EXIT_ARGS)
    return (b"", argument) if argument.endswith(b"/") else (argument, args.prefix)


def folder(args: Args, hint: str) -> bytes:
    """Returns the prefix for a command that takes no key. Errors: Fault, with `hint`."""
    if not all(argument.endswith("/") for argument in args.positional):
        raise Fault("an argument must be a folder, which ends with a slash", EXIT_ARGS, hint)
    return os.fsencode(single_argument(args)) or args.prefix


def exclude_patterns(args: Args) -> list[bytes]:
    """Returns the patterns of --exclude."""
    return [] if args.exclude is None else os.fsencode(args.exclude).split(b",")


def shown_changes(args: Args, plan: Plan, store: Client | RecordedPast) -> KeyPatterns | None:
    """Like `shown_keys`. Errors: also OptionError if a pattern selects no key."""
    shown = shown_keys(args, plan.prefix)
    keys = chain(plan.excluded, (change.key for change in plan.changes()))
    require_shown(shown, keys, store)
    return shown


def require_shown(
    shown: KeyPatterns | None, keys: Iterable[bytes], store: Client | RecordedPast | None
) -> None:
    """Raises OptionError if a pattern of `shown_keys` matches none of `keys`, and no stored key."""
    from kvnode.pipeline.prefix_counts import note_stored_matches, refuse_unmatched

    if shown and shown.unmatched:
        for key in keys:
            shown.note_match(key)
        if store is not None:
            note_stored_matches(shown, store)
        refuse_unmatched(shown, "--show-values-of")


def shown_keys(args: Args, prefix: bytes) -> KeyPatterns | None:
    """Returns the keys whose values may be printed, or None without any of VALUE_FLAGS.

    Errors: Fault or OptionError if the flags are wrong.
    """
    from kvnode.client.messages import as_folder
    from kvnode.pipeline.keys import KeyPatterns

    refuse_both(args, "show-values", "show-values-of")
    if args.show_values_of is not None:
        return KeyPatterns(as_folder(prefix), os.fsencode(args.show_values_of).split(b","))
    return KeyPatterns(b"", "optional:*") if args.show_values else None


PREFIX = Flag(
    "prefix", "The folder of keys to work on, such as /shop/", metavar="PREFIX", parse=os.fsencode
)
TARGET_PREFIX = PREFIX._replace(parse=_parse_prefix)
EXCLUDE = Flag(
    "exclude",
    "Keys below the prefix to leave alone, such as 'team/**', or 'optional:team/**' if there may "
    "be none; comma-separated or repeated",
    default=None,
    metavar="PATTERNS",
    repeats=True,
)
TARGET_FLAGS = (TARGET_PREFIX, EXCLUDE, *PROGRESS_FLAGS)
REJECTS = Flag(
    "rejects",
    "List the skipped records in this file, outside the source",
    default=None,
    metavar="FILE",
)
LISTS = choice(
    "lists",
    "How a list is stored: json (one value), numbered (a key for each item), "
    "or padded (numbered with leading zeros, so that the keys sort)  [json]",
    ("json", "numbered", "padded"),
)
EXACT = switch("exact", "Values are JSON and names are escaped, so that the data returns unchanged")
FILE_FLAGS = (
    Flag(
        "format",
        "jsonl, csv, parquet, yaml, json, toml, ini, env, properties, files, consul or etcdctl"
        "  [by extension and content]",
        default=None,
        metavar="WORD",
    ),
    Flag(
        "key-template",
        "Read CSV, JSONL and JSON arrays as tables, with keys such as '{region}/{sku}'",
        default=None,
        metavar="TEMPLATE",
    ),
    Flag(
        "value-field",
        "With --key-template, store only this field of each row  [the whole row as JSON]",
        default=None,
        metavar="NAME",
    ),
    Flag(
        "encoding",
        "The encoding of tables, INI, env and properties files, such as windows-1252  [UTF-8]",
        default=None,
        metavar="NAME",
    ),
    switch("inline-comments", "In INI files, ` ;` and ` #` start a comment"),
    EXACT,
    LISTS,
    number(
        "json-depth",
        "Split a file into keys down to this depth, and store deeper parts as JSON",
        default=None,
        least=0,
    ),
    switch("no-file-names", "Leave the names of files and folders out of the keys"),
    Flag("empty-map", "The value of an empty map  [{}]", default=None),
    Flag(
        "documents",
        "The documents to read from a file that has several: all, numbers such as 1,3, "
        "or Spring's profiles such as docker",
        default=None,
        metavar="LIST",
        repeats=True,
    ),
    Flag(
        "ignore",
        "Files to leave out, as in .gitignore, or 'optional:local.yml' if there may be none; "
        "comma-separated or repeated",
        default=None,
        metavar="PATTERNS",
        repeats=True,
    ),
    switch("strip-newline", "With --format files, drop the newline at the end of each file"),
    switch(
        "allow-encrypted",
        "Publish encrypted files, encrypted values and Git LFS pointers as they are",
    ),
    switch("allow-links", "Follow links that lead out of the source"),
    switch("override", "Merge later files over earlier ones; null removes a key", default=None),
    Flag("schema", "A JSON Schema that the whole source must match", default=None, metavar="FILE"),
    size(
        "max-record-bytes",
        "Maximum size of a key plus its value",
        default=REQUEST_BYTES_DEFAULT,
        least=1,
        most=REQUEST_BYTES_CEILING,
    ),
)
SOURCE_FLAGS = (
    switch(
        "prune",
        "Delete the keys that the source lacks, unless they are leased or excluded",
        default=None,
    ),
    switch("skip-existing", "Keep the value of each key that exists"),
    *FILE_FLAGS,
    choice("on-error", "What to do with an invalid record: fail or skip  [fail]", ("fail", "skip")),
    Flag(
        "source-endpoints",
        "Read from this store instead of files",
        default=None,
        metavar="URLS",
        repeats=True,
    ),
    Flag(
        "source-prefix",
        "Where the keys are in that store  [--prefix]",
        default=None,
        metavar="PREFIX",
        parse=_parse_prefix,
    ),
    when("source-at", "The revision or time to read in that store  [now]"),
    Flag("source-user", "User for that store", metavar="NAME[:PASSWORD]"),
    Flag("source-cacert", "CA certificates for verifying that store", metavar="FILE"),
    Flag("source-cert", "Client certificate for that store", metavar="FILE"),
    Flag("source-key", "Private key for --source-cert", metavar="FILE"),
)
VALUE_FLAGS = (
    switch("show-values", "Show old and new values; they may be secret"),
    Flag(
        "show-values-of",
        "Show only the values of these keys below the prefix, such as 'web/port,flags/*'",
        default=None,
        metavar="PATTERNS",
        repeats=True,
    ),
)
SAFEGUARD_FLAGS = (
    Flag(
        "max-deletes",
        "Maximum keys to delete: a number, or a share such as 25%. Without it, "
        "a prune or a rollback may delete 20% of the keys: 200 of 1,000. A prefix with under 50 "
        "keys may lose half of them, but at most 10. A list may also lose 10 keys, or 20% of its "
        "own. A revert has no default limit",
        default=None,
        metavar="LIMIT",
        parse=_parse_max_deletes,
    ),
    switch("no-atomic", "Write in several revisions, which allows changes of any size"),
)
ALLOW_EMPTY_PARTS = switch(
    "allow-empty",
    "Accept tables and JSONL files without rows, and prune their former rows. "
    "With --format files, let an empty file replace a value. "
    "A source without any key also needs --max-deletes",
)
WRITE_FLAGS = (
    MESSAGE,
    *SAFEGUARD_FLAGS,
    switch("dry-run", "Print the diff and check the safeguards, but write nothing"),
    *VALUE_FLAGS,
    number("max-rate", "With --no-atomic, the maximum changes per second", default=None, least=1),
)
