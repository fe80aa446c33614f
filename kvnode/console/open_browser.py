"""Opens the console in the user's browser."""

import os
import sys
import webbrowser
from collections.abc import Iterator
from contextlib import contextmanager
from html import escape
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread


@contextmanager
def open_through_file(url: str) -> Iterator[None]:
    """Opens a private file that redirects to the URL, as Jupyter does, and removes it at the end.

    Other users can read the browser's command line, so the token must not appear there.
    """
    with TemporaryDirectory(prefix="kvnode-ui-") as folder:
        page = Path(folder, "console.html")
        page.write_text(f'<meta http-equiv="refresh" content="0; url={escape(url)}">')
        # Without a display, Python would start a text browser in the terminal.
        if sys.platform != "linux" or {"DISPLAY", "WAYLAND_DISPLAY", "BROWSER"} & set(os.environ):
            Thread(target=webbrowser.open, args=[page.as_uri()], daemon=True).start()
        yield
