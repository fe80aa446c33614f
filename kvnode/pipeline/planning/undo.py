"""Plans a rollback or a revert, and lists what has changed since a revision."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import cache

from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_bytes, as_folder
from kvnode.pipeline.deletion_limits import Limits
from kvnode.pipeline.errors import OptionError, PipelineError, check_when
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.planning.comparison import Comparison, Target
from kvnode.pipeline.planning.plans import Operation, Plan, with_checked_case
from kvnode.pipeline.planning.reversal import Reversal, Revisions, as_ranges, read_steps
from kvnode.pipeline.planning.rollback import Rollback
from kvnode.pipeline.prefix_counts import empty_prefix, prefix_hint, require_matches
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.scope import Scope
from kvnode.pipeline.source.environments import Environment
from kvnode.pipeline.source.kinds import Store, read_keys


def plan_rollback(
    client: Client,
    *,
    prefix: Data = "",
    to: When,
    exclude: Data | Iterable[Data] = (),
    environment: Environment | None = None,
    archive: RecordedPast | None = None,
    progress: Progress = no_progress,
) -> Plan:
    """Plans a rollback of a prefix to the revision or time `to`. Keys created since are pruned.

    environment: take the prefix and the exclusions from it. A `prefix` inside its own narrows the
        rollback to that folder. A pattern must match the store, or else the environment's source.
    archive: a backup archive to read the old keys from, instead of the store's history.
    The other parameters are those of `plan`. Excluded keys are neither restored nor deleted.
    Neither are keys that had a lease then, or were created with one since. `warnings` names those.
    Errors: PipelineError, also if the revision is compacted, and the client's errors.
    """
    to = check_when("to", to)
    scope = Scope(prefix, exclude, environment)
    prefix, exclusions = scope.prefix, scope.exclusions
    if not prefix or (isinstance(to, int) and to < 1):
        raise OptionError(
            "a rollback needs a --prefix, and a revision or a time for --at; "
            "`kvnode history` lists the revisions"
        )
    scope.check_cluster((client, 0), (archive or client, to))
    past = read_keys(Store(archive or client, revision=to), exclusions, prefix, progress)
    scope.require_matches((client, 0), (archive or client, to))
    operation = Operation(
        replace(past, excluded=[]),
        Target(prefix, exclusions, prune=True, skip_existing=False, spared=past.leased_keys),
        with_checked_case(Rollback, exclusions),
        Limits(is_empty=not past.records.item_count, empty_needs_limit=False),
        remarks_are_warnings=True,
    )
    rollback = Plan(client, operation, 0, progress)
    if rollback.is_empty and not rollback.warnings:
        hint = prefix_hint(client, prefix)
        rollback.warnings.append(
            f"there is no key under {printable(prefix)} to roll back"
            + (", apart from any excluded ones" if exclusions.patterns else "")
            + (f", but {hint}" if hint else "; a rollback works on a folder, and not on one key")
        )
    return rollback


def plan_since(
    client: Client,
    *,
    prefix: Data = "",
    since: When,
    exclude: Data | Iterable[Data] = (),
    archive: RecordedPast | None = None,
    progress: Progress = no_progress,
) -> Plan:
    """Lists what has changed under a prefix since a revision or time, except for leased keys.

    The plan's source is the store as it is now, so there is nothing to apply. The other parameters
    and the errors are those of `plan_rollback`.
    """
    prefix = as_folder(prefix)
    exclusions = Exclusions(prefix, exclude)
    since = check_when("since", since)
    contents = read_keys(Store(client), exclusions, prefix, progress)
    require_matches(exclusions, archive or client, since)
    operation = Operation(
        replace(contents, excluded=[]),
        Target(prefix, exclusions, prune=True, skip_existing=False, spared=contents.leased_keys),
        with_checked_case(Comparison, exclusions),
        Limits(is_empty=not contents.records.item_count),
    )
    changes = Plan(archive or client, operation, since, progress)
    if prefix and contents.is_empty and not changes.summary:
        raise empty_prefix(client, prefix, contents.revision)
    return changes


def plan_revert(
    client: Client,
    revisions: Revisions,
    *,
    prefix: Data = "",
    exclude: Data | Iterable[Data] = (),
    environment: Environment | None = None,
    key: Data = "",
    digest: str | None = None,
    archive: RecordedPast | None = None,
    progress: Progress = no_progress,
) -> Plan:
    """Plans to undo what some revisions did under a prefix. It touches no other keys.

    revisions: a number, a range, or several of them, such as `Result.revisions`.
    environment: as for `plan_rollback`.
    key: undo only what they did to this one key, instead of a prefix.
    digest: the `Result.digest` of the write to undo. It guards against a wrong cluster.
    archive: a backup archive to read the revisions from, instead of the store's history.
    prefix, exclude, progress: as for `plan`. It needs read permission on the prefix.

    Errors: ConflictError if one of the keys has changed since. PipelineError if the revisions
    changed no key, have another digest, or the one before them is compacted. The client's errors.
    """
    if key and (prefix or environment):
        raise OptionError("give either a key, or a prefix or an environment, but not both")
    scope = Scope(prefix, exclude, environment)
    ranges = as_ranges(revisions)
    scope.check_cluster((client, 0), (archive or client, ranges[0][0]))
    has_ended = cache(lambda lease: client.time_to_live(lease).ttl < 0)
    target = Target(scope.prefix, scope.exclusions, False, False, has_ended=has_ended)
    steps, actual_digest = read_steps(archive or client, ranges, target, as_bytes(key), progress)
    if digest is not None and not actual_digest.matches(digest, client.store_identity()):
        raise PipelineError(
            "the digest differs, so this undo was made for another cluster or another change; "
            "check --endpoints and the context. `kvnode history` shows what happened here"
        )
    scope.require_matches((client, 0))
    operation = Operation(
        steps,
        target,
        Reversal,
        Limits(has_default=False, existing=steps.records.item_count),
        remarks_are_warnings=True,
        can_be_saved=False,
        find_overwritten=lambda _: [],  # it overwrites only the revisions that its caller names
    )
    return Plan(client, operation, 0, progress)
