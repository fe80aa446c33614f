"""The last step of `import`, `revert` and `rollback`: writes a plan, and reports the outcome."""

import signal
from typing import TYPE_CHECKING, Any

from kvnode.base.system.interrupts import interrupt
from kvnode.cli.fault import EXIT_INTERRUPTED, EXIT_PARTIAL, EXIT_UNKNOWN, Fault
from kvnode.cli.flags import Args
from kvnode.cli.output.stdio import report
from kvnode.cli.pipeline.flags import shown_changes
from kvnode.cli.pipeline.undo_hint import undo_command

if TYPE_CHECKING:
    from kvnode.cli.pipeline.display import Display
    from kvnode.client.client import Client
    from kvnode.pipeline import Plan


def safeguard_options(args: Args) -> dict[str, Any]:
    """Converts the safeguards' flags to the arguments of `Plan.check` and `Plan.apply`."""
    return {
        "atomic": not args.no_atomic,
        "max_deletes": args.max_deletes,
        "allow_empty_source": args.allow_empty,
    }


def apply_plan(args: Args, plan: Plan, client: Client, display: Display) -> None:
    """Writes a plan, and prints what was written, also after a failure. Errors: Fault."""
    from kvnode.pipeline import PartialWriteError, UnknownOutcomeError

    safeguards = safeguard_options(args)
    if args.dry_run:
        is_saved = getattr(args, "plan", None) is not None  # only `import` has that flag
        display.diff(plan, shown_changes(args, plan, client), args.max_deletes, is_saved)
        plan.check(**safeguards)
        return
    if args.show_values or args.show_values_of:
        report("Note: values are shown only with --dry-run")
    again = "run the same command again to finish"
    # A cancelled CI job gets SIGTERM, and its log should say what was written.
    handler = signal.signal(signal.SIGTERM, interrupt)
    succeeded = False
    try:
        plan.apply(**safeguards, max_rate=args.max_rate, message=args.message)
        succeeded = True
    except UnknownOutcomeError as error:
        raise Fault(
            error.flag_text,
            EXIT_UNKNOWN,
            f"`kvnode history` shows what was written after revision {plan.revision}; {again}",
        ) from None
    except PartialWriteError as error:
        raise Fault(error.flag_text, EXIT_PARTIAL, again) from None
    except KeyboardInterrupt as error:
        # `Plan.apply` adds a note to the interrupt if it has written anything, or may have.
        (outcome,) = getattr(error, "__notes__", ["nothing was written"])
        raise Fault(f"interrupted; {outcome}", EXIT_INTERRUPTED, again) from None
    finally:
        signal.signal(signal.SIGTERM, handler)
        result = plan.result
        if result is not None and (succeeded or result.total or result.unknown):
            undo = undo_command(
                args, result.revisions, result.prefix, result.digest, atomic=not args.no_atomic
            )
            display.result(result, plan, undo if result.total else None)
