"""The `ls` command, which lists one level of a folder."""

from collections.abc import Iterator
from functools import partial

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.text.key_names import key_of, name_of
from kvnode.cli.flags import Args
from kvnode.cli.global_flags import acting_user, client_command, connect, output
from kvnode.cli.output.formats import print_json
from kvnode.cli.output.responses import Output
from kvnode.cli.output.stdio import is_terminal, report, write_line
from kvnode.cli.pipeline.flags import PREFIX, single_argument
from kvnode.cli.pipeline.undo_hint import command_line
from kvnode.client.browsing.folders import FolderEntry, folder_entries
from kvnode.client.browsing.readable_keys import (
    KeySpan,
    granted_spans,
    require_read_permission,
    within,
)
from kvnode.client.client import Client
from kvnode.client.messages import as_folder, prefix_range

_PAGE_KEYS = 2000


@client_command("[FOLDER]", PREFIX)
def ls(args: Args) -> None:
    r"""Lists the keys and subfolders of a folder.

    # See what is at the top of the store
    kvnode ls

    # List one level of /shop/
    kvnode ls /shop/

    # Print a line of JSON for each entry
    kvnode ls /shop/ -w json

    A subfolder ends with a slash. A terminal also shows how many keys it holds. The list is from
    one revision, and has only what you may read. An empty folder is not an error.

    As in the console, a non-printable byte is written like `\x0a`, and a backslash is
    doubled. FOLDER is spelled in the same way. To list all levels, use `kvnode get --prefix /shop/
    --keys-only`.
    """
    path = key_of(single_argument(args)) or as_folder(args.prefix)
    out = output(args, unsupported=["fields", "protobuf", "table"])
    with_counts = is_terminal()
    is_empty = True
    with connect(args) as client:
        for entry in _entries(args, client, path):
            _print(entry, out, with_counts)
            is_empty = False
    if is_empty and path:
        above, slash, _ = path.removesuffix(b"/").rpartition(b"/")
        report(
            f"Note: {name_of(as_folder(path))} has no keys",
            f"`{command_line(args, 'ls', key=name_of(above + slash))}` lists the level above",
        )
    elif is_empty:
        report("Note: no key was found")


def _entries(args: Args, client: Client, path: bytes) -> Iterator[FolderEntry]:
    """Yields the key `path` if it exists, and then the entries of the folder of that name."""
    folder = as_folder(path)
    wanted = [KeySpan(*prefix_range(folder))]
    if path != folder:
        wanted.insert(0, KeySpan.of_key(path))
    spans = _readable_parts(args, client, wanted)
    # Read all pages at one revision, so that their counts agree.
    revision = client.range(spans[0].start, count_only=True).revision
    return folder_entries(partial(client.range, revision=revision), folder, spans, _PAGE_KEYS)


def _readable_parts(args: Args, client: Client, wanted: list[KeySpan]) -> list[KeySpan]:
    """Returns at least one span. Errors: RequestError if the user may read none of the keys."""
    parts = []
    for span in wanted:
        try:
            require_read_permission(client, *span)
            parts.append(span)
        except RequestError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            # The user's roles tell which parts are readable. A simple token names no user.
            if user := acting_user(args):
                parts += within(granted_spans(client, user), span)
    if not parts:
        raise RequestError(Code.PERMISSION_DENIED)
    return parts


def _print(entry: FolderEntry, out: Output, with_counts: bool) -> None:
    name = out.line(entry.key).decode() if out.hex else name_of(entry.key)
    is_folder = entry.stored is None  # only a key has a KeyValue
    if out.name == "json":
        print_json({"folder": name, "keys": entry.keys} if is_folder else {"key": name})
    elif is_folder and with_counts:
        write_line(f"{name}  ({entry.keys:,} {'key' if entry.keys == 1 else 'keys'})")
    else:
        write_line(name)
