"""The flags of the commands that open a backup archive."""

from typing import TYPE_CHECKING

from kvnode.base.errors import CallerError
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, Flag
from kvnode.cli.output.stdio import report
from kvnode.cli.secrets import variable

if TYPE_CHECKING:
    from kvnode.backup.files.archive import Archive
    from kvnode.backup.pipeline_source import ArchiveSource
    from kvnode.base.progress import Progress


def _not_empty(text: str) -> str:
    """An unset variable in a script must not switch the encryption or the archive off."""
    if not text:
        raise ValueError("it is empty")
    return text


ENCRYPT_TO = Flag(
    "encrypt-to",
    "Encrypt with age to this public key; repeat it for several",
    metavar="RECIPIENT",
    parse=_not_empty,
    repeats=True,
)
IDENTITY = Flag(
    "identity",
    "Private key for decryption; repeat it for several  [$KVNODE_IDENTITY]",
    metavar="FILE",
    repeats=True,
)
ARCHIVE_FLAGS = (
    Flag(
        "archive",
        "Read the history from this continuous backup's archive, not from the cluster",
        metavar="PLACE",
        parse=_not_empty,
    ),
    Flag(
        "timeline",
        "With --archive, read only this timeline or lineage from `kvnode backup list`",
        metavar="NAME",
    ),
    IDENTITY,
)


def open_source(args: Args, progress: Progress) -> ArchiveSource | None:
    """Opens --archive for the pipeline, if it is given. Errors: Fault, CallerError, DiskError."""
    if not args.archive:
        if args.timeline:
            raise Fault("--timeline needs --archive", EXIT_ARGS)
        if args.identity:
            raise Fault("--identity needs --archive", EXIT_ARGS)
        return None
    from kvnode.backup.pipeline_source import ArchiveSource

    return ArchiveSource(
        open_archive(args), args.timeline, progress, lambda text: report(f"Warning: {text}")
    )


def open_archive(args: Args) -> Archive:
    """Opens --archive, with the keys from --encrypt-to and --identity if the command has them.

    Errors: Fault, CallerError.
    """
    if not args.archive:
        raise Fault(
            "no archive is given",
            EXIT_ARGS,
            "add --archive, with a folder or a URL such as s3://bucket/folder",
        )
    from kvnode.backup.files.archive import Archive
    from kvnode.backup.files.encryption import AgeKeys
    from kvnode.backup.files.storage import open_storage

    recipients = getattr(args, ENCRYPT_TO.name, "")
    identities = ""
    if hasattr(args, IDENTITY.name):
        identities = args.identity or variable(IDENTITY.name) or ""
    try:
        keys = AgeKeys(
            recipients=recipients.split(",") if recipients else (),
            identity_files=identities.split(",") if identities else (),
        )
    except CallerError as error:
        raise Fault(str(error), EXIT_ARGS) from None
    return Archive(open_storage(args.archive, report), keys)
