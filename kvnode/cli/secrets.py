"""Keeps a command's credentials out of the process list, and from programs that it starts."""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from kvnode.base.text.log_text import hide_flag_values, hide_passwords

_LOGIN = "user", "password", "auth_jwt_token", "cert", "key", "curve_key"
CREDENTIALS = *_LOGIN, "identity"
"""The flags that prove who the user is. A name for --user may be followed by its password."""
_SECRET_FLAGS = (
    "user", "password", "auth-jwt-token", "token", "new-user-password", "source-user",
    "dest-user", "dest-password",
)  # fmt: skip
_PREFIXES = "KVNODE_", "ETCDCTL_"
_LOGIN_WITHHELD = "_KVNODE_LOGIN_WITHHELD"

_withheld: dict[str, str] = {}


def variable(flag: str) -> str | None:
    """Returns the variable for a flag such as "command_timeout", or None if it is empty."""
    names = (prefix + flag.upper() for prefix in _PREFIXES)
    return next(filter(None, (os.getenv(name) or _withheld.get(name) for name in names)), None)


def is_login_withheld() -> bool:
    """Whether a kvnode command has kept its login from this one, which has got no other."""
    return _LOGIN_WITHHELD in os.environ and not any(map(variable, _LOGIN))


@contextmanager
def withholding_credentials() -> Iterator[None]:
    """Takes the variables of CREDENTIALS out of the environment. Only `variable` finds them."""
    names = (prefix + flag.upper() for prefix in _PREFIXES for flag in CREDENTIALS)
    taken = {name: os.environ.pop(name) for name in names if name in os.environ}
    _withheld.update(taken)
    must_mark = any(map(variable, _LOGIN)) and _LOGIN_WITHHELD not in os.environ
    if must_mark:
        os.environ[_LOGIN_WITHHELD] = "1"
    try:
        yield
    finally:
        if must_mark:
            del os.environ[_LOGIN_WITHHELD]
        os.environ.update(taken)
        for name in taken:
            del _withheld[name]


def hide_secret_arguments() -> None:
    """Hides passwords and tokens in the command line that `ps` shows to every user."""
    if _without_secrets(sys.argv) != sys.argv:
        set_process_title(sys.argv)


def set_process_title(words: Sequence[str], name: str = "") -> None:
    """Sets the command line that `ps` shows, without its passwords and tokens.

    name: what `pgrep` finds. By default it stays as it is.
    """
    import setproctitle

    os.environ["SPT_NOENV"] = "1"  # otherwise it overwrites /proc/self/environ, which `exec` reads
    name = name or setproctitle.getthreadtitle()
    title = " ".join(_without_secrets(words))
    setproctitle.setproctitle(os.fsencode(title).decode(errors="replace"))
    setproctitle.setthreadtitle(name)
    del os.environ["SPT_NOENV"]


def _without_secrets(words: Sequence[str]) -> list[str]:
    return list(map(hide_passwords, hide_flag_values(words, _SECRET_FLAGS)))
