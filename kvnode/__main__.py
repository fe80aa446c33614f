"""The `kvnode` command, which is also `python -m kvnode`."""

import os
import sys


def main() -> None:
    """Runs the command. For `exec`, PYTHONPATH is meant for the program, so it is searched last."""
    if "exec" in sys.argv:
        for_program = {*map(os.path.abspath, os.environ.get("PYTHONPATH", "").split(os.pathsep))}
        sys.path.sort(key=for_program.__contains__)
    from kvnode.cli import main as command

    command.main()


if __name__ == "__main__":
    main()
