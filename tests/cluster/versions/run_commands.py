"""Runs many commands of kvnode in one process, because starting one takes longer than most.

The previous release runs this file, so it imports only what all versions have. Each line of the
standard input is the JSON of [directory, arguments, input]. The answer is a line with the status.
"""

import io
import json
import os
import sys

from kvnode.cli.main import run

if __name__ == "__main__":
    requests = sys.stdin
    with open(os.dup(1), "w") as answers:
        os.dup2(2, 1)
        for line in requests:
            directory, arguments, given = json.loads(line)
            os.chdir(directory)
            sys.stdin = io.TextIOWrapper(io.BufferedReader(io.BytesIO(given.encode())))
            print(run(arguments), file=answers, flush=True)
