"""The `lease` commands, compatible with etcdctl. Lease IDs are hexadecimal."""

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from kvnode.base.codes import Code
from kvnode.base.errors import KvnodeError, RequestError
from kvnode.cli.client_argument import CLIENT_USAGE, named_client
from kvnode.cli.etcdctl.kv import lease_id
from kvnode.cli.fault import EXIT_ARGS, EXIT_CONNECTION, EXIT_ERROR, EXIT_FEATURE, Fault
from kvnode.cli.flags import Args, parse_int64, positional, switch
from kvnode.cli.global_flags import (
    COMMAND_SECONDS,
    client_command,
    command_timeout,
    connect,
    connect_with,
    output,
    request,
)
from kvnode.cli.output.responses import SimpleOutput
from kvnode.cli.output.stdio import write_line
from kvnode.client.async_client import AsyncClient
from kvnode.client.client import Client
from kvnode.client.recipes.lease_purge import LeasePurge

_RENEWALS_PER_TTL = 3
_WITHOUT_OWNERS = Code.UNKNOWN_KIND, Code.NEEDS_UPGRADE


@client_command("TTL")
def grant(args: Args) -> None:
    """Creates a lease: a timer that deletes its keys when it runs out.

    # Make a key that expires in a minute; use the ID that grant prints
    kvnode lease grant 60
    kvnode put /workers/a alive --lease 694d77aa9e38260f

    TTL is the time to live, in seconds. `kvnode lease keep-alive` restarts the timer.
    """
    (text,) = positional(args, 1, "lease grant command needs TTL argument", "kvnode lease grant 60")
    ttl = parse_int64(text, Fault(f'bad TTL ("{text}")', EXIT_ARGS, "give seconds, such as 60"))
    _request(
        args,
        lambda client: client.grant(ttl),
        lambda lease: [f"lease {lease.id:016x} granted with TTL({lease.ttl}s)"],
        failure="failed to grant lease",
    )


@client_command("LEASE")
def revoke(args: Args) -> None:
    """Revokes a lease and deletes the keys attached to it.

    # End a lease now, and delete its keys
    kvnode lease revoke 694d77aa9e38260f
    """
    number = lease_id(*positional(args, 1, "lease revoke command needs 1 argument"))
    _request(
        args,
        lambda client: client.revoke(number),
        f"lease {number:016x} revoked",
        failure="failed to revoke lease",
    )


@client_command("LEASE", switch("keys", "Also list the keys that expire with this lease"))
def timetolive(args: Args) -> None:
    """Prints the granted and the remaining time of a lease.

    # See when a lease expires, and which keys are attached to it
    kvnode lease timetolive 694d77aa9e38260f --keys
    """
    number = lease_id(*positional(args, 1, "lease timetolive command needs lease ID as argument"))

    def lines(lease: Any) -> list[str]:
        if lease.granted_ttl == 0 and lease.ttl == -1:
            return [f"lease {lease.id:016x} already expired"]
        keys = f", attached keys([{os.fsdecode(b' '.join(lease.keys))}])" if args.keys else ""
        return [
            f"lease {lease.id:016x} granted with TTL({lease.granted_ttl}s), "
            f"remaining({lease.ttl}s){keys}"
        ]

    _request(args, lambda client: client.time_to_live(number, keys=args.keys), lines)


@client_command()
def list_command(args: Args) -> None:
    """Lists all leases in order of expiry.

    # Print the IDs of all leases
    kvnode lease list
    """
    _request(
        args,
        Client.leases,
        lambda response: [
            f"found {len(response.leases)} leases",
            *(f"{lease.id:016x}" for lease in response.leases),
        ],
    )


@client_command("LEASE", switch("once", "Renew the lease once and exit"))
def keep_alive(args: Args) -> None:
    """Renews a lease continuously, so that its keys do not expire.

    # Keep a lease alive until Ctrl-C
    kvnode lease keep-alive 694d77aa9e38260f

    # Restart its timer once
    kvnode lease keep-alive 694d77aa9e38260f --once
    """
    number = lease_id(*positional(args, 1, "lease keep-alive command needs lease ID as argument"))
    out = output(args, unsupported=["table"])
    timeout = timeout_min = command_timeout(args, COMMAND_SECONDS)
    with connect(args) as client:
        while (kept := client.keep_alive(number, timeout=timeout)).ttl > 0:
            out.show(kept, f"lease {kept.id:016x} keepalived with TTL({kept.ttl})")
            if args.once:
                return
            sys.stdout.flush()
            time.sleep(kept.ttl / _RENEWALS_PER_TTL)
            timeout = max(timeout_min, kept.ttl)  # the lease may survive an outage this long
    if args.once:
        raise Fault(str(RequestError(Code.LEASE_NOT_FOUND)), EXIT_CONNECTION)
    if out.name == "simple":
        write_line(f"lease {number:016x} expired or revoked.")


@client_command(
    CLIENT_USAGE,
    switch("dry-run", "Count the leases, and revoke none"),
    switch("with-keys", "Also revoke leases that have keys, which deletes those keys"),
)
def purge(args: Args) -> None:
    """Revokes the leases without keys that a user or an address has granted.

    # See how many leases would be revoked
    kvnode lease purge user billing --dry-run

    # Revoke those that one machine has leaked
    kvnode lease purge address 10.0.0.7

    A lease that gets a key before its revoke is applied stays. But a healthy program's idle lease
    has no keys either, so prefer the address if a user is shared. Leases from etcd or from
    data format 2 have no owner. With authentication, only root may do this.
    """
    user, address = named_client(args)
    out = output(args, unsupported=["table", "fields", "protobuf"])
    job = LeasePurge(user, address, with_keys=args.with_keys, dry_run=args.dry_run)
    asyncio.run(_run_purge(args, job))
    if out.name == "json":
        write_line(json.dumps(asdict(job)))
        return
    verb = "Leases that would be revoked" if job.dry_run else "Leases revoked"
    write_line(f"{verb}: {job.revoked:,}")
    if job.had_keys:
        label = "Of those, with keys" if job.with_keys else "Kept, because they have keys"
        write_line(f"{label}: {job.had_keys:,}")
    if job.changed:
        write_line(f"Skipped, because they ended or got a key meanwhile: {job.changed:,}")


async def _run_purge(args: Args, job: LeasePurge) -> None:
    try:
        async with connect_with(AsyncClient, args) as client:
            await job.run(client)
    except KvnodeError as error:
        if job.has_written:
            hint = f"at least {job.revoked:,} leases were revoked: run the command again"
            raise Fault(f"the purge stopped partway ({error})", EXIT_ERROR, hint) from None
        if isinstance(error, RequestError) and error.code in _WITHOUT_OWNERS:
            hint = "etcd stores none, and a cluster in format 2 needs `kvnode upgrade finish` first"
            raise Fault("this cluster's leases have no owners", EXIT_FEATURE, hint) from None
        raise


def _request(
    args: Args, call: Callable[[Client], Any], simple: SimpleOutput, failure: str = ""
) -> None:
    """Like `request`, but fails with etcdctl's message (`failure`) and exit status for leases."""
    try:
        request(args, call, simple)
    except RequestError as error:
        if failure:
            raise Fault(f"{failure} ({error})", EXIT_ERROR) from None
        raise Fault(str(error), EXIT_CONNECTION) from None


lease = {
    "grant": grant,
    "revoke": revoke,
    "purge": purge,
    "timetolive": timetolive,
    "list": list_command,
    "keep-alive": keep_alive,
}
