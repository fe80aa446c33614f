"""Repeats each event of the soak thousands of times, and fails if a process keeps growing.

An hour of `make soak` has too few faults to tell a small leak from a process that is warming up.
So each event runs alone, in three equal rounds. The command fails if a process's memory, Python
objects, descriptors, threads or mappings grow too much in both the second and the third round.
With 3,000 events, it finds a leak of 70 bytes per event. It prints the largest growth between the
end of the first round and the end of the last.

Some growth is no leak. A gateway gains a few MiB per hour through heap fragmentation, and calls
malloc_trim after 64 MiB of such growth. Consensus grows by up to 10 MiB during a snapshot transfer.
After a burst of writes, it keeps up to 16 MiB for the next entries. The applier keeps the sessions
of vanished clients until they are evicted.
"""

import argparse
import logging
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.leaks import short_timers
from tests.leaks.events import EVENTS
from tests.leaks.growth import HEADING, ROUNDS, repeat
from tests.leaks.installation import Installation, start_members
from tests.soak.evidence import Evidence


def main() -> int:
    parser = argparse.ArgumentParser("make leaks", description=__doc__)
    parser.add_argument("events", nargs="*", metavar="EVENT", help=f"{', '.join(EVENTS)}  [all]")
    parser.add_argument("--times", type=int, default=3000, help="for each event  [3000]")
    parser.add_argument("--seconds", type=float, default=300, help="or for about so long  [300]")
    parser.add_argument("--details", action="store_true", help="print all levels of each process")
    options = parser.parse_args()
    if unknown := set(options.events) - EVENTS.keys():
        parser.error(f"unknown events: {', '.join(unknown)}")
    if options.times < ROUNDS or options.seconds <= 0:
        parser.error(f"--times must be at least {ROUNDS}, and --seconds above 0")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so the processes are ended
    logging.disable(logging.WARNING)  # The clients would report each outage.
    short_timers.shorten_retries()
    evidence = Evidence(Path(tempfile.mkdtemp(prefix="kvnode-leaks-")))
    print(f"the logs are in {evidence.folder}", "", HEADING, sep="\n", flush=True)
    with ExitStack() as stack:
        members = start_members(evidence, stack)
        for event in options.events or EVENTS:
            with evidence.guard(event), Installation(evidence, members) as site:
                growth = repeat(site, event, options.times, options.seconds)
                print(growth.row(), flush=True)
                if options.details:
                    print(*growth.details(), sep="\n", flush=True)
                for leak in growth.leaks():
                    evidence.violation(leak)
    if evidence.read("violations"):
        print("\nFAILED")
        return 1
    shutil.rmtree(evidence.folder)
    print("\npassed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
