"""Runs cases one after another, and prints their results."""

import asyncio
import signal
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from textwrap import indent

from kvnode.base.system.interrupts import Terminated
from kvnode.conformance.adapter import Adapter, MissingPart
from kvnode.conformance.cluster import Cluster, temporary_cluster
from kvnode.conformance.proxy import Proxy
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.transcript import Transcript
from kvnode.conformance.trial import Case, Trial


def run(
    cases: Mapping[str, Case], command: Sequence[str], timeout_seconds: float, trace: bool
) -> bool:
    """Returns whether no case failed. Errors: KeyboardInterrupt, also after SIGTERM."""
    try:
        return asyncio.run(_run_all(cases, command, timeout_seconds, trace))
    except asyncio.CancelledError:
        raise Terminated from None


async def _run_all(
    cases: Mapping[str, Case], command: Sequence[str], timeout_seconds: float, trace: bool
) -> bool:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    passed = failed = 0
    missing: list[str] = []  # the part that each skipped case needs
    async with temporary_cluster() as cluster:
        for name, case in cases.items():
            transcript = Transcript(timeout_seconds, trace)
            try:
                await run_case(case, cluster, command, transcript)
            except MissingPart as part:
                missing.append(str(part))
                print(f"skip  {name}: it needs the part {part}", flush=True)
            except Violation as violation:
                failed += 1
                details = "\n".join([str(violation), "", "The last steps:", *transcript.entries])
                print(f"FAIL  {name}: {case.__doc__}\n{indent(details, ' ' * 6)}\n", flush=True)
                if violation.rule is Rule.ADAPTER and not passed:
                    break  # Every other case would fail in the same way.
            else:
                passed += 1
                print(f"ok    {name}", flush=True)
    summary = f"{passed} passed, {failed} failed"
    if missing:
        summary += f", {len(missing)} skipped (no {', '.join(sorted(set(missing)))})"
    if left := len(cases) - passed - failed - len(missing):
        summary += f", {left} not run"
    print(summary)
    return not failed


async def run_case(
    case: Case, cluster: Cluster, command: Sequence[str], transcript: Transcript
) -> None:
    """Runs a case with its own adapter, proxy and keys. Errors: Violation, MissingPart."""
    await cluster.start_members()
    proxy = Proxy(transcript)
    adapter = Adapter(transcript)
    async with AsyncExitStack() as cleanup:
        store = await cleanup.enter_async_context(cluster.client())
        # A new revision is a number that no earlier case has had.
        prefix = b"%d/" % (await store.put("case")).revision
        await adapter.start(command)
        cleanup.push_async_callback(adapter.stop)
        cleanup.push_async_callback(transcript.stop)
        cleanup.callback(proxy.close)
        await proxy.listen(cluster.ports)
        await case(Trial(prefix, cluster, store, proxy, adapter, transcript))
        if transcript.failure:
            raise transcript.failure
