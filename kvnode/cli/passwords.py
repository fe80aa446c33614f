"""Asks for a password, on the terminal if there is one."""

import os
import sys
import warnings
from getpass import GetPassWarning, getpass

from kvnode.cli.fault import EXIT_ARGS, Fault


def ask_password(prompt: str, hint: str) -> str:
    """Without a terminal it reads a line of standard input, as etcdctl does. Errors: Fault."""
    try:
        with warnings.catch_warnings(action="error", category=GetPassWarning):
            return getpass(prompt)
    except EOFError:
        raise Fault("no password was given", EXIT_ARGS, hint) from None
    except GetPassWarning:
        if line := sys.stdin.buffer.readline():
            return os.fsdecode(line).rstrip("\r\n")
    raise Fault("a password is needed, but there is no terminal to ask for it", EXIT_ARGS, hint)
