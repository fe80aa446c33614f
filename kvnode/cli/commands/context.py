"""The `context` commands, which save endpoints, certificates and users under a name.

A context is a file in `config_path("contexts")` with one flag per line: endpoints=https://a:2379
"""

import os

from kvnode.base.files.atomic_file import PART, atomic_file
from kvnode.base.files.folders import parse_output_path
from kvnode.base.files.safe_paths import locate, remove_file
from kvnode.base.text.log_text import hide_passwords
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, command, positional
from kvnode.cli.global_flags import GLOBAL, config_path, default_context, read_context
from kvnode.cli.output.stdio import write_line


@command("NAME", shared=GLOBAL)
def save(args: Args) -> None:
    """Saves the flags for connecting to a cluster under a name.

    # Save them once; later commands need only --context prod
    kvnode context save prod --endpoints https://a:2379,https://b:2379 \\
        --cacert ca.pem --user alice

    Only you can read the file, but a password in it is not encrypted. The user, password, token,
    client certificate and keys are used only for the context's own endpoints.
    """
    name = _name(args)
    text = ""
    for flag in GLOBAL:
        value = getattr(args, flag.name)
        if value is not None and flag.name != "context":
            if flag.metavar == "FILE":
                value = os.path.abspath(value)
            text += f"{flag.name}={value}\n"
    if not text:
        raise Fault("no flags to save", EXIT_ARGS, f"kvnode context save {name} --endpoints URLS")
    _write(text, "contexts", name)
    write_line(f"Context {name} saved; `kvnode context use {name}` makes it the default")


@command("[NAME]")
def use(args: Args) -> None:
    """Makes NAME the default context. Without NAME, clears the default.

    # Send all later commands to prod
    kvnode context use prod

    # Go back to the node on this machine
    kvnode context use

    Variables such as KVNODE_ENDPOINTS override the default context.
    """
    if args.positional:
        read_context(_name(args))
    _write("".join(args.positional), "context")


@command()
def list_command(args: Args) -> None:
    """Lists all contexts, and marks the default with a star.

    # See which context is in use
    kvnode context list
    """
    if os.path.exists(config_path("contexts")):
        for name in sorted(os.listdir(config_path("contexts"))):
            if not name.endswith(PART):
                write_line(f"{'*' if name == default_context() else ' '} {name}")


@command("[NAME]")
def show(args: Args) -> None:
    """Prints the flags of a context, with passwords and tokens hidden.

    # See where prod connects to
    kvnode context show prod

    Without NAME, it shows the default context.
    """
    name = _name(args) if args.positional else default_context()
    if not name:
        raise Fault("no context is in use", EXIT_ARGS, "`kvnode context use NAME`")
    for key, value in read_context(name).items():
        shown = "***" if key in ("password", "auth_jwt_token") else hide_passwords(value)
        if key == "user" and ":" in value:
            shown = value.partition(":")[0] + ":***"
        write_line(f"--{key.replace('_', '-')}={shown}")


@command("NAME")
def delete(args: Args) -> None:
    """Deletes a context.

    # Forget the saved flags; the cluster is not touched
    kvnode context delete prod
    """
    name = _name(args)
    read_context(name)
    remove_file(config_path("contexts", name))
    if default_context() == name:
        _write("", "context")


def _name(args: Args) -> str:
    (name,) = positional(args, 1, "exactly one context name is required")
    if not name or name[0] == "." or "/" in name or name.endswith(PART):
        raise Fault(
            f'invalid context name "{name}"',
            EXIT_ARGS,
            f"avoid slashes, a leading dot and the ending {PART}",
        )
    return name


def _write(text: str, *path: str) -> None:
    """Replaces a file atomically."""
    with (
        locate(parse_output_path(config_path(*path)), make_folders=True) as location,
        atomic_file(location, shared=True) as file,
    ):
        file.write(text.encode())


context = {"save": save, "use": use, "list": list_command, "show": show, "delete": delete}
