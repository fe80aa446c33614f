"""The `import` command: runs a job of `kvnode.ingest` and turns its outcome into an exit status.

    0 done   1 refused, no response, or another process took over the job
    3 a bad record (--on-error fail), or records were rejected (--on-error skip)
    5 interrupted   6 a file can't be read

After a failure, the same command resumes the import.
"""

from __future__ import annotations

import os

from kvnode.base.limits import REQUEST_BYTES_CEILING, REQUEST_BYTES_DEFAULT
from kvnode.base.ports import DEFAULT_ENDPOINT
from kvnode.cli.fault import EXIT_INPUT, EXIT_INTERRUPTED, Fault
from kvnode.cli.flags import Args, Flag, choice, number, switch
from kvnode.cli.printing import report
from kvnode.cli.session import client_command, command_timeout, credentials, flag, login

_CALL_SECONDS = 30.0


@client_command(
    "[PATH|-]...",
    choice("format", "jsonl, yaml or json  [by file extension]", ("jsonl", "yaml", "json")),
    Flag("prefix", "Prefix to add to every key"),
    choice("on-error", "What to do with a bad record: fail or skip  [fail]", ("fail", "skip")),
    Flag("rejects", "File for skipped records  [rejects.jsonl]", "rejects.jsonl"),
    Flag("job-id", "Name of the job  [derived from the sources]"),
    switch("restart", "Start over and write every record"),
    number("batch-size", "Maximum records per batch of up to 1 MiB  [4000]", 4000, 1, 100_000),
    number("in-flight", "Maximum unacknowledged batches  [8]", 8, 1, 256),
    number("max-record-bytes", "Maximum size of a key plus its value  [1572864]",
           REQUEST_BYTES_DEFAULT, 1, REQUEST_BYTES_CEILING),
    switch("progress", "Show a progress bar  [on a terminal]", None),
    switch("no-progress", "Do not show a progress bar"),
)
def import_command(args: Args) -> int:
    """Imports JSONL or Kubernetes manifests in batches, from files, folders or standard input (-).

    It needs native endpoints (tcp://).

    JSONL has one record per line: {"key": ..., "value": ...} or {"key": ..., "value_b64": ...}.
    Manifests are stored as JSON at /registry/RESOURCE/NAMESPACE/NAME.

    kvnode import records.jsonl
    kvnode import manifests/ --on-error skip
    zcat dump.gz | kvnode import - --job-id dump-7

    If an import fails or is killed, run the same command again to resume it. No record is skipped
    or written twice. Resuming from standard input requires --job-id. Repeating a finished import
    writes only the keys whose values differ.

    Exit status: 0 done; 1 refused, or no response; 3 bad records; 5 interrupted;
    6 a file can't be read.
    """
    from kvnode.ingest.records import BadRecord, IngestError

    try:
        return _import(args)
    except KeyboardInterrupt:
        raise Fault("interrupted; the same command resumes the import", EXIT_INTERRUPTED) from None
    except BadRecord as error:
        hint = "nothing after it was sent; fix it, or use --on-error skip"
        raise Fault(str(error), EXIT_INPUT, hint) from None
    except IngestError as error:
        raise Fault(str(error), error.status) from None


def _import(args: Args) -> int:
    from kvnode.ingest.job import Fenced, Job
    from kvnode.ingest.progress import progress_bar, summary_line
    from kvnode.ingest.records import Limits
    from kvnode.ingest.run import Importer, Rejects
    from kvnode.ingest.sources import Reader, digest, find_sources

    found = find_sources(tuple(args.positional), args.format)
    if found.left_out:
        names = ", ".join(found.left_out[:3]) + (", ..." if len(found.left_out) > 3 else "")
        report(f"Note: {len(found.left_out)} left out (hidden, or unknown extension): {names}")
    skip_bad = args.on_error == "skip"
    limits = Limits(args.max_record_bytes, os.fsencode(args.prefix))
    name, content = digest(found.sources, args.prefix, with_times=not args.job_id)
    timeout = command_timeout(args, _CALL_SECONDS)
    user, password = login(args)
    with Fenced(flag(args, "endpoints", DEFAULT_ENDPOINT), timeout, user=user, password=password,
                token=flag(args, "auth_jwt_token", ""), credentials=credentials(args)) as client:
        job = Job(client, args.job_id or name, content, args.in_flight,
                  lasting=bool(args.job_id) or found.bytes_total is not None)
        state = job.begin(args.restart)
        reader = Reader(found.sources, args.batch_size, limits, skip_bad,
                        lambda text: report(f"Warning: {text}"))
        rejects = Rejects(args.rejects, job.name, state.resumed) if skip_bad else None
        wanted = False if args.no_progress else args.progress
        with progress_bar(reader, found.bytes_total, wanted) as update:
            importer = Importer(client, job, reader, state, rejects, args.batch_size,
                                timeout=max(timeout, 1.0), on_progress=update)
            summary = importer.run()
        print(summary_line(summary, job.name), flush=True)
        if rejects is not None:
            rejects.close()
        if summary.rejected:
            report(f"Note: {summary.rejected:,} bad records are in {rejects and rejects.path}")
            return EXIT_INPUT
    return 0
