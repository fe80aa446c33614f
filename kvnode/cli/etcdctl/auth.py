"""The `user`, `role` and `auth` commands, compatible with etcdctl, and `kvnode session`."""

import os
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

from kvnode.base.codes import Code
from kvnode.base.errors import KvnodeError, RequestError
from kvnode.cli.fault import EXIT_ARGS, Fault, partly_done
from kvnode.cli.flags import Args, Flag, positional, switch
from kvnode.cli.global_flags import check_output_format, client_command, connect, output, request
from kvnode.cli.output.stdio import write_line
from kvnode.cli.passwords import ask_password
from kvnode.client.client import Client
from kvnode.client.messages import prefix_end, prefix_range

ROOT = "root"
OPEN_END = b"\0"


def new_password(name: str, interactive: bool) -> str:
    """Prompts twice for a password, or reads it from a line of standard input."""
    if not interactive:
        return sys.stdin.readline().strip()
    hint = "with --interactive=false, it reads the password from one line of standard input"
    password = ask_password(f"Password of {name}: ", hint)
    if not password:
        raise Fault("empty password", EXIT_ARGS)
    if password != ask_password(f"Type password of {name} again for confirmation: ", hint):
        raise Fault("given passwords are different", EXIT_ARGS)
    return password


INTERACTIVE = switch(
    "interactive", "Set to false to read the password from standard input", default=True
)


# --- user -----------------------------------------------------------------------------------------


@client_command(
    "NAME[:PASSWORD]",
    INTERACTIVE,
    Flag("new-user-password", "Password of the new user, for scripts"),
    switch("no-password", "Create a user who can log in only with a certificate"),
)
def user_add(args: Args) -> None:
    """Adds a new user.

    # Add a user, and type the password at a prompt
    kvnode user add alice

    # Read the password from a file, in a script
    kvnode user add ci --interactive=false < password.txt

    A new user may do nothing until you run `kvnode user grant-role`.
    """
    (name,) = positional(args, 1, "user add command requires user name as its argument")
    password = args.new_user_password
    if args.no_password:
        password = ""
    elif not password:
        name, colon, password = name.partition(":")
        if colon and not name:
            raise Fault("empty user name is not allowed", EXIT_ARGS)
        if not colon:
            password = new_password(name, args.interactive)
    request(args, lambda client: client.user_add(name, password), f"User {name} created")


@client_command("NAME", switch("detail", "Show the permissions of the user's roles"))
def user_get(args: Args) -> None:
    """Shows the roles of a user.

    # See which keys alice may read and write
    kvnode user get alice --detail
    """
    (name,) = positional(args, 1, "user get command requires user name as its argument")
    if not args.detail:
        request(
            args,
            lambda client: client.user_get(name),
            lambda user: [f"User: {name}", " ".join(["Roles:", *user.roles])],
            unsupported=["fields"],
        )
        return
    out = output(args, unsupported=["table"])
    with connect(args) as client:
        roles = client.user_get(name).roles
        write_line(f"User: {name}")
        for role in roles:
            write_line("")
            out.show(client.role_get(role), partial(_role_lines, role))


@client_command(argument_error="user list command requires no arguments")
def user_list(args: Args) -> None:
    """Lists all users.

    # See who can log in
    kvnode user list
    """
    request(args, Client.user_list, lambda response: response.users, unsupported=["fields"])


@client_command("NAME", INTERACTIVE)
def user_passwd(args: Args) -> None:
    """Changes the password of a user.

    # Type the new password at a prompt
    kvnode user passwd alice
    """
    (name,) = positional(args, 1, "user passwd command requires user name as its argument")
    password = new_password(name, args.interactive)
    request(args, lambda client: client.user_change_password(name, password), "Password updated")


@client_command("NAME")
def user_delete(args: Args) -> None:
    """Deletes a user.

    # Delete a user; the keys that she wrote stay
    kvnode user delete alice
    """
    (name,) = positional(args, 1, "user delete command requires user name as its argument")
    request(args, lambda client: client.user_delete(name), f"User {name} deleted")


@client_command("NAME ROLE")
def user_grant_role(args: Args) -> None:
    """Grants a role to a user.

    # Give alice the permissions of the role shop
    kvnode user grant-role alice shop
    """
    name, role = positional(
        args, 2, "user grant command requires user name and role name as its argument"
    )
    request(
        args,
        lambda client: client.user_grant_role(name, role),
        f"Role {role} is granted to user {name}",
    )


@client_command("NAME ROLE")
def user_revoke_role(args: Args) -> None:
    """Revokes a role from a user.

    # Take the role shop away from alice
    kvnode user revoke-role alice shop
    """
    name, role = positional(
        args, 2, "user revoke-role requires user name and role name as its argument"
    )
    request(
        args,
        lambda client: client.user_revoke_role(name, role),
        f"Role {role} is revoked from user {name}",
    )


user = {
    "add": user_add,
    "delete": user_delete,
    "get": user_get,
    "list": user_list,
    "passwd": user_passwd,
    "grant-role": user_grant_role,
    "revoke-role": user_revoke_role,
}


# --- role -----------------------------------------------------------------------------------------


def _range_text(key: str, end: bytes) -> str:
    return f"[{key}, <open ended>" if end == OPEN_END else f"[{key}, {os.fsdecode(end)})"


def _role_lines(name: str, response: Any) -> Iterator[str]:
    permissions = [(item.type, item.key, item.range_end) for item in response.permissions]
    if name == ROOT and not permissions:
        permissions = [("READWRITE", b"", OPEN_END)]
    yield f"Role {name}"
    for access in ("Read", "Write"):
        yield f"KV {access}:"
        for kind, key, end in permissions:
            if access.upper() in kind:
                text = os.fsdecode(key)
                note = f" (prefix {text})" if key and prefix_end(key) == end else ""
                yield f"\t{_range_text(text, end)}{note}" if end else f"\t{text}"


@client_command("ROLE")
def role_add(args: Args) -> None:
    """Adds a role: a set of permissions that you can grant to users.

    # Create a role, which has no permissions yet
    kvnode role add shop
    """
    (name,) = positional(args, 1, "role add command requires role name as its argument")
    request(args, lambda client: client.role_add(name), f"Role {name} created")


@client_command("ROLE")
def role_delete(args: Args) -> None:
    """Deletes a role and revokes it from its users.

    # Delete a role that is no longer needed
    kvnode role delete shop
    """
    (name,) = positional(args, 1, "role delete command requires role name as its argument")
    request(args, lambda client: client.role_delete(name), f"Role {name} deleted")


@client_command("ROLE")
def role_get(args: Args) -> None:
    """Shows the permissions of a role.

    # See which keys the role may read and write
    kvnode role get shop
    """
    (name,) = positional(args, 1, "role get command requires role name as its argument")
    request(args, lambda client: client.role_get(name), partial(_role_lines, name))


@client_command(argument_error="role list command requires no arguments")
def role_list(args: Args) -> None:
    """Lists all roles.

    # See which roles you can grant
    kvnode role list
    """
    request(args, Client.role_list, lambda response: response.roles)


def keys_of(args: Args, key: str, *end: str) -> tuple[bytes, bytes]:
    """Returns (key, range_end) for KEY [END], --prefix and --from-key."""
    if args.prefix and args.from_key:
        raise Fault("--from-key and --prefix flags are mutually exclusive", EXIT_ARGS)
    if end and (args.prefix or args.from_key):
        flag = "prefix" if args.prefix else "from-key"
        raise Fault(f"unexpected endkey argument with --{flag} flag", EXIT_ARGS)
    first = os.fsencode(key)
    if end:
        return first, os.fsencode(end[0])
    if args.prefix:
        return prefix_range(first)
    range_end = OPEN_END if args.from_key else b""
    return first or b"\0", range_end


RANGE = (
    switch("prefix", "All keys that start with KEY"),
    switch("from-key", "All keys from KEY on"),
)


@client_command("ROLE TYPE KEY [END]", *RANGE)
def role_grant_permission(args: Args) -> None:
    """Grants read, write or readwrite on a key or a range.

    # Let the role read and write all keys that start with /shop/
    kvnode role grant-permission shop readwrite /shop/ --prefix

    # Let it read one more key
    kvnode role grant-permission shop read /shared/region
    """
    name, kind, *keys = positional(
        args,
        3,
        "role grant command requires role name, permission type, and key [endkey] as its argument",
        "kvnode role grant-permission ROLE read KEY",
        optional=1,
    )
    if kind.upper() not in ("READ", "WRITE", "READWRITE"):
        raise Fault(f"invalid permission type: {kind}", EXIT_ARGS, "read, write or readwrite")
    span = keys_of(args, *keys)
    out = output(args, unsupported=["table"])
    with connect(args) as client:
        out.show(client.role_grant_permission(name, kind.upper(), *span), f"Role {name} updated")
        if kind.upper() != "READWRITE":
            _require_replaced_permission(client, name, kind.upper(), span)


def _require_replaced_permission(
    client: Client, role: str, granted: str, span: tuple[bytes, bytes]
) -> None:
    """On etcd and in format 2, a grant may not replace the old permission for its range."""
    try:
        permissions = client.role_get(role).permissions
    except KvnodeError:
        return  # the grant itself has succeeded
    types = {grant.type for grant in permissions if (grant.key, grant.range_end) == span}
    if kept := types - {granted}:
        raise Fault(
            f"role {role} still has {' and '.join(sorted(kept)).lower()} on these keys",
            hint="revoke the permission, and grant it again. That is needed on etcd, and on a "
            "cluster in format 2 until `kvnode upgrade finish`",
        )


@client_command("ROLE KEY [END]", *RANGE)
def role_revoke_permission(args: Args) -> None:
    """Revokes a permission. Give the key or range exactly as it was granted.

    # Take back a permission that was granted with --prefix
    kvnode role revoke-permission shop /shop/ --prefix
    """
    name, *keys = positional(
        args,
        2,
        "role revoke-permission command requires role name and key [endkey] as its argument",
        "kvnode role revoke-permission ROLE KEY",
        optional=1,
    )
    key, end = keys_of(args, *keys)
    what = f"range {_range_text(keys[0], end)}" if end else f"key {keys[0]}"
    request(
        args,
        lambda client: client.role_revoke_permission(name, key, end),
        f"Permission of {what} is revoked from role {name}",
    )


role = {
    "add": role_add,
    "delete": role_delete,
    "get": role_get,
    "list": role_list,
    "grant-permission": role_grant_permission,
    "revoke-permission": role_revoke_permission,
}


# --- auth -----------------------------------------------------------------------------------------


@client_command(argument_error="auth enable command does not accept any arguments")
def enable(args: Args) -> None:
    """Turns authentication on, so that every client must log in.

    # Create the administrator, then require a login
    kvnode user add root
    kvnode auth enable

    The user root must exist. It gets the role root, which may do everything.
    """
    check_output_format(args)
    with connect(args) as client:
        try:
            client.auth_enable()
        except RequestError as error:
            if error.code != Code.ROOT_ROLE_NOT_EXIST:
                raise
            with partly_done("authentication is still off, but root may have got its role"):
                if ROOT not in client.role_list().roles:
                    client.role_add(ROOT)
                client.user_grant_role(ROOT, ROOT)
                client.auth_enable()
    write_line("Authentication Enabled")


@client_command(argument_error="auth disable command does not accept any arguments")
def disable(args: Args) -> None:
    """Turns authentication off, so that every client may do everything.

    # Turn it off; users and roles are kept
    kvnode auth disable --user root
    """
    check_output_format(args)
    with connect(args) as client:
        client.auth_disable()
    write_line("Authentication Disabled")


@client_command(argument_error="auth status command does not accept any arguments")
def status(args: Args) -> None:
    """Shows whether authentication is enabled.

    # See whether clients must log in
    kvnode auth status
    """
    request(
        args,
        Client.auth_status,
        lambda response: [
            f"Authentication Status: {str(response.enabled).lower()}",
            f"AuthRevision: {response.auth_revision}",
        ],
        unsupported=["fields"],
    )


auth = {"enable": enable, "disable": disable, "status": status}


# --- session --------------------------------------------------------------------------------------


@client_command("[USER]", switch("all", "End the sessions of all users"))
def session_end(args: Args) -> None:
    """Ends the sessions of a user's native (ZeroMQ) clients.

    # Free the space that the sessions of alice take
    kvnode session end alice

    # Do that for all users
    kvnode session end --all

    A session stores the outcomes of a client's writes, so that a resent write is not applied twice.
    The clients open new sessions by themselves. If one has missed the response to a write, it
    reports that write's outcome as unknown.
    """
    names = positional(args, 0 if args.all else 1, "session end needs either a user or --all")
    request(
        args,
        lambda client: client.end_sessions(names[0] if names else None),
        lambda response: [f"Sessions ended: {response.ended}"],
    )


session = {"end": session_end}
