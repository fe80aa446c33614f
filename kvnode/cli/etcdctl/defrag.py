"""The `defrag` command, compatible with etcdctl and etcdutl."""

import time

from kvnode.base.errors import KvnodeError, command_line_text
from kvnode.base.text.sizes import format_size
from kvnode.cli.etcdctl.endpoint import CLUSTER, all_endpoints
from kvnode.cli.fault import EXIT_ERROR, hint_for
from kvnode.cli.flags import Args, Flag
from kvnode.cli.global_flags import check_output_format, client_command, command_timeout, connect
from kvnode.cli.output.stdio import report, write_line
from kvnode.cli.output.units import duration


@client_command(
    "", CLUSTER, Flag("data-dir", "Defragment the files of a stopped node instead", metavar="DIR")
)
def defrag(args: Args) -> int:
    """Shrinks the database files, and gives their free space back to the disk.

    # Shrink the files of all members, one after the other
    kvnode defrag --cluster

    # Shrink those of a stopped node
    kvnode defrag --data-dir /var/lib/kvnode

    It helps if `kvnode status` shows a "db size" far above "in use". kvnode keeps accepting writes
    meanwhile.
    """
    if args.data_dir:
        return _defrag_stopped(args.data_dir)
    check_output_format(args)
    failed = False
    for endpoint in all_endpoints(args):
        started = time.monotonic()
        try:
            with connect(args, endpoint) as client:
                client.defragment(timeout=command_timeout(args, None))
        except KvnodeError as error:
            failed = True
            took = duration(time.monotonic() - started)
            why = command_line_text(error)
            report(
                f"Failed to defragment etcd member[{endpoint}]. took {took}. ({why})",
                hint_for(error),
            )
            continue
        took = duration(time.monotonic() - started)
        write_line(f"Finished defragmenting etcd member[{endpoint}]. took {took}")
    return EXIT_ERROR if failed else 0


def _defrag_stopped(data_dir: str) -> int:
    from kvnode.server.bootstrap.data_directory import refuse_etcd_dir
    from kvnode.server.offline.defrag import defragment

    refuse_etcd_dir(data_dir)
    before, after = map(format_size, defragment(data_dir))
    write_line(f"Finished defragmenting {data_dir}: from {before} to {after}")
    return 0
