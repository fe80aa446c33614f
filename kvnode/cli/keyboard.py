"""Reads single keys from the terminal, without Enter."""

import os
import select
import termios
import time
import tty

_STDIN = 0


def wait_for_key(key: bytes, seconds: float) -> bool:
    """Returns whether a lower-case key, or its capital, was pressed within that time.

    Without a keyboard, it only waits. The terminal gets its settings back in any case.
    """
    if not _has_keyboard():
        time.sleep(seconds)
        return False
    until = time.monotonic() + seconds
    settings = termios.tcgetattr(_STDIN)
    try:
        tty.setcbreak(_STDIN, termios.TCSANOW)  # this keeps what was typed since the last call
        while (left := until - time.monotonic()) > 0:
            if select.select([_STDIN], [], [], left)[0] and os.read(_STDIN, 1).lower() == key:
                return True
        return False
    finally:
        termios.tcsetattr(_STDIN, termios.TCSANOW, settings)


def _has_keyboard() -> bool:
    """Returns whether standard input is a terminal that this process may use.

    Only the foreground job may. The kernel stops a job in the background, as under `timeout`, when
    it reads its terminal or changes the settings.
    """
    try:
        return os.tcgetpgrp(_STDIN) == os.getpgrp()
    except OSError:  # it is not the controlling terminal
        return os.isatty(_STDIN)
