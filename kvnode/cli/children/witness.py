"""A witness for `signal_relay`: it reports its signals on standard output until its input ends.

python -m kvnode.cli.children.witness [COMMAND...]
"""

import os
import signal
import sys

from kvnode.cli.children.signal_relay import become_witness


def main() -> None:
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # It ends quietly if kvnode has ended first.
    output = sys.stdout.fileno()
    become_witness(output, "signal_witness", sys.argv[1:])
    os.write(output, b"\0")  # It is ready.
    sys.stdin.buffer.read()


if __name__ == "__main__":
    main()
