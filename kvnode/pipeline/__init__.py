"""Configuration pipelines: compare a source with a prefix of a store, and publish the difference.

    plan = pipeline.plan(client, "config/", prefix="/shop/", prune=True)
    result = plan.apply()

It is an ordinary client of kvnode or etcd, and keeps no state. See docs/reference/import.md, and
the glossary for source, plan, prune, publish, guard and stamp. Read planning/plans first.

The *target prefix* is the part of the store that a plan changes. A source may be larger than the
memory, so its records wait in a *spool*: a list that moves to a temporary file when it grows. They
are sorted in pieces that fit into memory, the *sorted runs*, which are then merged.

The data of an import flows through the first three folders:

    source/      the stages that turn what is to be published into checked and sorted records
    formats/     the reader and the writer of each file format
    planning/    compares the records with the store, runs the safeguards, and writes the changes
    reports/     describes a store without changing it: history, sizes and exports

The modules beside them are what these folders share:

    store_reader, recorded_past    read one revision of a store, or of a backup archive
    changes, keys, stamp_text      changes and their counts; rules for keys; times and authors
    spool, sorter, sorted_runs     hold and sort more items than fit into memory
    private_file                   output files
    errors, argument_names         what a caller is told
    selection, prefix_counts       an option that selects nothing is an error
    scope                          the keys that an export or an undo concerns
    warning_lines                  one line for each kind of remark
"""

from kvnode.base.extras import need

for _package in ("msgspec", "yaml", "dotenv", "javaproperties", "tomli"):
    need("import", _package, "a configuration pipeline")

# ruff: noqa: E402
from kvnode.pipeline.changes import (
    Change,
    Origin,
    Overwritten,
    PartialWriteError,
    Result,
    Summary,
    UnknownOutcomeError,
)
from kvnode.pipeline.errors import ConflictError, OptionError, PipelineError, Problem, SourceError
from kvnode.pipeline.planning.imports import load_plan, plan
from kvnode.pipeline.planning.plans import Plan
from kvnode.pipeline.planning.undo import plan_revert, plan_rollback, plan_since
from kvnode.pipeline.reports.disk_usage import Size, Usage, usage
from kvnode.pipeline.reports.exports import Exported, export
from kvnode.pipeline.reports.history import (
    History,
    Revision,
    blame,
    compare_revisions,
    history,
    history_values,
)
from kvnode.pipeline.source.arrow_table import Table
from kvnode.pipeline.source.environments import Environment, environment_names
from kvnode.pipeline.source.kinds import Store
from kvnode.pipeline.source.options import Files
from kvnode.pipeline.source.validation import Validated, validate

__all__ = [
    "Change",
    "ConflictError",
    "Environment",
    "Exported",
    "Files",
    "History",
    "OptionError",
    "Origin",
    "Overwritten",
    "PartialWriteError",
    "PipelineError",
    "Plan",
    "Problem",
    "Result",
    "Revision",
    "Size",
    "SourceError",
    "Store",
    "Summary",
    "Table",
    "UnknownOutcomeError",
    "Usage",
    "Validated",
    "blame",
    "compare_revisions",
    "environment_names",
    "export",
    "history",
    "history_values",
    "load_plan",
    "plan",
    "plan_revert",
    "plan_rollback",
    "plan_since",
    "usage",
    "validate",
]
