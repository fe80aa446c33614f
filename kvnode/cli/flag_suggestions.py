"""Suggests the right flag after a user has guessed a wrong one.

A guess never works as an alias, because one concept has one name. docs/reference/flags.md lists the
names.
"""

from collections.abc import Collection

from kvnode.base.text.suggestions import suggest

_POINT_IN_TIME = "rev revision at time timestamp date when as-of before to-rev to-revision"
_GUESSES = {
    _POINT_IN_TIME: "rev at until",
    "since after start": "since rev at",
    "until end": "until at",
    "to target dest destination": "until output data-dir at archive",
    "from source src": "source-endpoints source-data-dir since archive from-key rev",
    "repo repository bucket backup location": "archive",
    "history": "timeline",
    "folder dir path": "prefix certs-dir data-dir archive",
    "namespace recursive recurse r": "prefix",
    "retain retention keep-for keep-within max-age": "keep",
    "keep": "keep-keys",
    "watch continuous daemon": "follow",
    "interval period schedule": "every",
    "n requests": "total limit keep-last",
    "count": "total count-only limit keep-last",
    "last max-count tail": "limit keep-last",
    "c concurrency threads": "clients",
    "ca ca-file trusted-ca-file": "cacert",
    "username u": "user users",
    "days": "valid-for",
    "lifetime duration expiry expire expires ex": "valid-for ttl",
    "format json": "write-out",
    "output o out out-file": "output save certs-dir write-out",
    "msg comment reason": "message",
    "delete sync": "prune",
    "preview noop": "dry-run",
    "by who": "author",
    "values": "show-values",
    "recipient encrypt": "encrypt-to",
    "host server url address hosts san": "endpoints members",
    "timeout": "command-timeout",
    "nodes members replicas": "nodes kubernetes-nodes members",
    "put-rate": "rate",
    "put-total": "total",
}
MEANINGS = {guess: meant.split() for words, meant in _GUESSES.items() for guess in words.split()}
"""What people call a flag, and the flags that they may mean, the likeliest first."""

REVERT_OR_ROLLBACK = (
    "`kvnode revert REVISION` undoes one revision from `kvnode history`; "
    "`kvnode rollback --prefix PREFIX --at WHEN` returns to a revision or a time"
)
_PLANS = "`kvnode diff --save FILE` saves a plan, and `kvnode import --plan FILE` publishes it"
_OTHER_FORMS = (
    ("revert", f"{_POINT_IN_TIME} to since until", REVERT_OR_ROLLBACK),
    ("import", "to target dest destination", "--endpoints names the store, and --prefix the keys"),
    ("import", "yes y force f", "it never asks; a refusal names the flag that allows the change"),
    ("import", "if-revision save out", _PLANS),
    ("diff", "plan save-plan", _PLANS),
    ("diff", "o out output", "--write-out FORMAT chooses the format, and --save FILE saves a plan"),
    ("export", "json yaml", "choose with --format, as in --format json"),
    (
        "diff",
        "to until",
        "--at WHEN is the older side; the newer side is the files, the store as "
        "it is now, or --source-endpoints URLS --source-at WHEN",
    ),
    ("backup restore", "to", "--at WHEN says what to restore, and --data-dir DIR where"),
    ("backup restore", "timeline history", "give it as an argument: `kvnode backup restore NAME`"),
    ("backup verify", "timeline history", "give it as an argument: `kvnode backup verify NAME`"),
    ("history", "follow watch f", "`kvnode watch --prefix PREFIX` prints changes as they happen"),
    ("render", "cache", "--allow-stale keeps the files while the store is down"),
    ("get", "archive", "`kvnode export --archive PLACE --prefix PREFIX` reads a backup archive"),
    ("ls", "r R recursive recurse", "`kvnode get --prefix PREFIX --keys-only` lists all levels"),
    ("ls", "l la long", "`kvnode blame --prefix PREFIX` lists keys with their last change"),
    ("ls", _POINT_IN_TIME, "`kvnode get --prefix PREFIX --keys-only --at WHEN` lists old keys"),
    ("cert renew", "users members", "give the names as arguments: `kvnode cert renew n1 alice`"),
    ("lease purge", "address ip", "leave out the dashes: `kvnode lease purge address 10.0.3.7`"),
    ("limit set", "address ip", "leave out the dashes: `kvnode limit set address 10.0.3.7`"),
    ("limit lift", "address ip", "leave out the dashes: `kvnode limit lift address 10.0.3.7`"),
    ("del", "dry-run", "`kvnode get --prefix PREFIX --keys-only` lists what it would delete"),
    ("blame", "archive", "`kvnode history KEY --archive PLACE` reads a backup archive"),
)
"""A command, the guesses that none of its flags replaces, and what to type instead."""

_FOR_AN_ARGUMENT = {
    "cert create": "use --members NAME=HOST and --users NAMES",
    "backup list": "use --archive PLACE",
    "migrate": "use --source-data-dir OLD --data-dir NEW",
    "status": "use --endpoints URLS",
}


def other_form(command: str, typed: str) -> str:
    """Returns what to type if no other flag replaces the flag `typed` (without dashes), or ""."""
    for name, guesses, advice in _OTHER_FORMS:
        if name == command and typed in guesses.split():
            return advice
    return ""


def suggest_flag(typed: str, known: Collection[str]) -> str:
    """Returns "; did you mean --X?", or "". All names are without their dashes."""
    if typed.startswith("from-"):
        concept = typed.removeprefix("from-")
        meanings = [f"source-{name}" for name in (concept, *MEANINGS.get(concept, ()))]
    else:
        meanings = MEANINGS.get(typed, [])
    meant = next((name for name in meanings if name in known), typed)
    return suggest(meant, known, "--{}")


def flags_for_argument(command: str) -> str:
    """Returns the hint for a command that got an argument, but takes only flags."""
    return _FOR_AN_ARGUMENT.get(command, f"`kvnode {command} --help` lists them")
