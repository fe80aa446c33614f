"""Configuration pipelines: compare a source with a prefix of a store, and publish the difference.

    plan = pipeline.plan(client, "config/", prefix="/shop/", prune=True)
    result = plan.apply()

It is an ordinary client of kvnode or etcd, and keeps no state. See docs/reference/import.md.

The data flows through these modules:

    sources, finding, files    find and read the files of a source
    formats/, shape, schema    parse them, turn them into keys, and check them
    collector, spool           check and sort its records, in bounded memory
    store_reader, comparison   read the store at one revision, and find the changes
    archives                   or read the past from an archive
    reversal                   or find the changes that undo some revisions
    plan_file, review          save a plan, and check later that the store is still the same
    deletions, empty_files     refuse a prune that looks like an accident
    plans, writer              run these safeguards, and write the changes
    lost_writes                find out what became of a write without a response
    revisions, stamps          list who changed what and when, and put that into words
    disk_usage                 `kvnode du`: find out what fills a prefix
"""

from kvnode.base.extras import need

for _package in ("msgspec", "yaml", "dotenv", "javaproperties"):
    need("import", _package, "a configuration pipeline")

# ruff: noqa: E402
from kvnode.pipeline.changes import Change, PartialWriteError, Result, Summary, UnknownOutcomeError
from kvnode.pipeline.errors import ConflictError, OptionError, PipelineError, Problem, SourceError
from kvnode.pipeline.planning.plans import (
    Plan,
    load_plan,
    plan,
    plan_revert,
    plan_rollback,
    plan_since,
)
from kvnode.pipeline.reports.disk_usage import Size, Usage, usage
from kvnode.pipeline.reports.exports import Exported, export
from kvnode.pipeline.reports.revisions import (
    History,
    Revision,
    blame,
    compare_revisions,
    history,
    history_values,
)
from kvnode.pipeline.source.files import Files
from kvnode.pipeline.source.kinds import Store, Validated, validate

__all__ = [
    "Change",
    "ConflictError",
    "Exported",
    "Files",
    "History",
    "OptionError",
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
    "UnknownOutcomeError",
    "Usage",
    "Validated",
    "blame",
    "compare_revisions",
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
