"""Suggests the right command after a user has guessed a wrong one."""

from collections.abc import Collection

from kvnode.base.text.suggestions import suggest
from kvnode.cli.fault import UsageFault


def _by_guess(table: dict[str, str]) -> dict[str, str]:
    return {guess: meant for guesses, meant in table.items() for guess in guesses.split()}


COMMAND_MEANINGS = _by_guess(
    {
        "set write create add update mk touch": "put",
        "cat read": "get",
        "list dir tree keys scan": "ls",
        "rm remove delete rmdir unset": "del",
        "tail follow subscribe": "watch",
        "log audit": "history",
        "undo reset": "revert or rollback",
        "apply publish push load sync": "import",
        "plan": "diff",
        "dump pull": "export",
        "edit browse console dashboard search find grep": "ui",
        "df size usage": "du",
        "health ping": "endpoint health",
        "info stats cluster leader": "status",
        "members nodes peers": "member list",
        "save": "snapshot save or backup",
        "restore": "snapshot restore or backup restore",
        "start run": "serve",
        "ttl expire": "lease grant or lease timetolive",
        "tls ssl ca certificate certificates": "cert create",
        "login connect": "context save",
        "passwd password": "user passwd",
        "benchmark": "bench",
    }
)
"""What other programs call a command, and the commands that do it here."""

SUBCOMMAND_MEANINGS = _by_guess(
    {
        "ls": "list",
        "create new add generate issue init": "add grant create save",
        "rm remove delete del": "delete remove revoke",
        "show info describe get inspect": "get show status timetolive list",
        "renew refresh rotate": "keep-alive renew",
        "ttl": "timetolive",
        "password": "passwd",
        "clear": "disarm",
        "on": "enable",
        "off": "disable",
    }
)
"""The same for subcommands. The first one that the group has is suggested."""

OTHER_WAYS = _by_guess(
    {
        "show": "`kvnode get KEY` shows a key, and "
        "`kvnode history --since REVISION --until REVISION --show-values` a revision",
        "cp copy mv rename": "to copy a folder, run `kvnode export --prefix OLD --output "
        "keys.jsonl`, and then `kvnode import keys.jsonl --prefix NEW`",
        "mkdir": "a folder exists once it has a key: `kvnode put /folder/key VALUE`",
        "stop shutdown": "a node stops at Ctrl-C or SIGTERM",
        "logs": "a node logs to its standard error; `kvnode history` lists the changes of keys",
    }
)
"""The guesses that no single command replaces, and what to do instead."""


def unknown_command(word: str, names: Collection[str], group: str) -> UsageFault:
    """Returns the error for a word that is none of the `names` of commands.

    `group` is the command that has them as subcommands, or "".
    """
    guess = word.lower()
    if group:
        text = f'unknown command "{word}" for "kvnode {group}"'
        hint = f"see `kvnode {group} --help`"
        synonyms = SUBCOMMAND_MEANINGS.get(guess, "").split()
        meant = next((name for name in synonyms if name in names), "")
    else:
        text = f'unknown command "{word}" for "kvnode"'
        if guess in OTHER_WAYS:
            return UsageFault(text, hint=OTHER_WAYS[guess])
        hint = "`kvnode help --all` lists the commands"
        meant = COMMAND_MEANINGS.get(guess, "")
    meant = " or ".join(name for name in names if guess and name.startswith(guess)) or meant
    text += f"; did you mean {meant}?" if meant else suggest(guess, names)
    return UsageFault(text, hint=hint)
