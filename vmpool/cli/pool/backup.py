"""`vmpool pool backup` and `restore`: back up the pool's state, and restore it.

pool_master/shell/log/backup_format.py describes a backup's content, which does not include VM disks.
"""

import gzip
import json
import os
import shutil
import tarfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Annotated, BinaryIO, Final, cast

import typer

from pool_master.shell.log.backup_format import (
    ARCHIVE,
    FIRST_FORMAT,
    FORMAT,
    LOG,
    MANIFEST,
    Manifest,
)
from shared.process.files import fsync_path, rename_durably
from shared.protocol.version import earlier_build_error
from shared.untrusted.archives import open_untrusted_tar
from vmpool.cli.pool.bridge import BridgeFlag
from vmpool.cli.pool.membership import AddressOption, NameOption
from vmpool.cli.pool.new_master import finish_replacement, install_master
from vmpool.cli.pool.recovery_key import back_up_to_stores, open_stored_backup
from vmpool.cli.pool.restore_report import await_report
from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.log_location import LogLocation, locate_log, restore_log
from vmpool.client.options import JsonFlag, YesFlag
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import format_size
from vmpool.client.settings import MACHINE_DIRECTORY

MANIFEST_BYTES_MAX: Final = 1 << 20
INSTALLED_CONFIG: Final = MACHINE_DIRECTORY / "master.toml"

ConfigOption = Annotated[
    Path, typer.Option("--config", metavar="FILE", help="Configuration file of the master.")
]


def backup(
    context: typer.Context,
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE",
            help="Unencrypted file to write or replace. Default: the stores of the backup schedules.",
        ),
    ] = None,
    *,
    config: ConfigOption = INSTALLED_CONFIG,
    as_json: JsonFlag = False,
) -> None:
    """Back up the state of the running pool now: event log, users, configuration and keys.

    The pool also does this daily, once `vmpool pool recovery-key` has created the key that encrypts
    these backups. With FILE, run this on a master, and keep the file private. VM disks are not
    included.
    """
    if file is None and config != INSTALLED_CONFIG:
        raise UsageError("--config needs a FILE")
    if file is None:
        back_up_to_stores(context, Terminal(is_json=as_json))
    else:
        _back_up_to_file(file, config, Terminal(is_json=as_json))


def _back_up_to_file(file: Path, config: Path, terminal: Terminal) -> None:
    import asyncio

    from pool_master.config import load_config
    from pool_master.shell.log.backup_file import write_backup
    from vmpool.machine.config.backup_files import config_files

    if not config.exists():
        raise OperationError(
            f"{config} does not exist: run this on a master, or specify its configuration with "
            "--config"
        )
    location = locate_log("", config)
    if not location.replica_path.is_file():
        raise OperationError(
            f"there is no log replica at {location.replica_path}: run this on a master"
        )
    master_config = load_config(config)
    try:
        manifest = asyncio.run(
            write_backup(
                location.replica_path,
                file.absolute(),
                pool=master_config.pool,
                master=master_config.name,
                files=config_files(config, master_config),
            )
        )
    except OSError as error:
        raise OperationError(f"the backup cannot be written: {error}") from error
    terminal.print_json({**asdict(manifest), "file": str(file), "bytes": file.stat().st_size})
    size = format_size(file.stat().st_size)
    terminal.print_text(
        f"{file}: {manifest.events} events of the pool {master_config.pool}, {size}", "green"
    )
    terminal.print_text(
        "The file contains the pool's keys and passwords. Store it where only you can read it."
    )


# --- restore

FileArgument = Annotated[
    Path | None, typer.Argument(metavar="FILE", help="Backup file from `vmpool pool backup`.")
]
StoreOption = Annotated[
    str,
    typer.Option(
        "--from", metavar="DIR|S3_URL", help="Backup store with the pool backup, instead of FILE."
    ),
]
KeyFileOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="File with the recovery key for --from. Default: ask."),
]
RestorePointOption = Annotated[
    str,
    typer.Option(
        metavar="TIME",
        help="Timestamp of the backup in the store, or a prefix such as the date. Default: the "
        "latest backup.",
    ),
]


def restore(
    context: typer.Context,
    file: FileArgument = None,
    *,
    store: StoreOption = "",
    key_file: KeyFileOption = None,
    restore_point: RestorePointOption = "",
    config: ConfigOption = INSTALLED_CONFIG,
    name: NameOption = "",
    address: AddressOption = "",
    bridge: BridgeFlag = None,
    yes: YesFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Restore the pool's state from a backup, on a new machine or onto empty NATS servers.

    A machine that is in no pool becomes the pool's only master, and the former masters are removed.
    Guests on other hosts keep running. Changes since the backup are taken from the hosts and the
    storage. The command ends with the report of `vmpool pool restore-report`.

    Stop all masters and NATS servers of the old pool first, or VMs may run twice (split brain).
    You are asked to confirm that, unless --yes is given.
    """
    terminal, plan = Terminal(is_json=as_json), None
    if bool(file) == bool(store) or (file and (key_file or restore_point)):
        raise UsageError("specify either FILE, or --from with its --key-file and --restore-point")
    if not (is_new := config == INSTALLED_CONFIG and not os.path.exists(config)):
        _assert_empty(locate_log("", config).replica_path)
    with (
        nullcontext(file) if file else open_stored_backup(store, key_file, restore_point) as source,
        _open_backup(source) as (archive, manifest),
    ):
        terminal.print_text(
            f"backup of {manifest.created_at}: {manifest.events} events of the pool {manifest.pool}"
        )
        if is_new:
            plan = install_master(
                archive, name=name, address=address, bridge=bridge, is_confirmed=yes
            )
        awaited = _restore_archive(archive, manifest, config, is_confirmed=yes or is_new)
    terminal.print_text("The event log is restored.", "green")
    entries = (
        finish_replacement(context, terminal, plan) if plan else await_report(context, terminal)
    )
    terminal.print_json({**asdict(manifest), "hosts": awaited, "report": entries})


def _restore_archive(
    archive: tarfile.TarFile, manifest: Manifest, config: Path, *, is_confirmed: bool
) -> int:
    """Restore the event log on the master with `config`, and return the number of awaited hosts."""
    import asyncio

    location = locate_log("", config)
    if manifest.pool != location.pool:
        raise OperationError(
            f"the backup belongs to the pool {manifest.pool}, but {config} belongs to the "
            f"pool {location.pool}"
        )
    if not is_confirmed:
        confirm(
            "All masters and NATS servers of the old pool must be permanently stopped. If one "
            "is still running, VMs may run twice (split brain).",
            is_confirmed=False,
        )
    location.replica_path.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=location.replica_path.parent, prefix=".restore-") as staging:
        return asyncio.run(_restore(location, extract_log(archive, Path(staging)), manifest))


def _assert_empty(replica: Path) -> None:
    """Raise an `OperationError` if this master still has a log replica or a log archive."""
    if replica.exists():
        raise OperationError(
            f"this master has a log replica at {replica}, which may be newer than the backup: "
            "run `vmpool pool recover` if the other masters are lost, and otherwise `vmpool log "
            "restore --from-replica`. Move the replica away only if it is unusable"
        )
    if any((old := replica.with_name(ARCHIVE)).glob("*")):
        raise OperationError(f"this master has a log archive at {old}: move it away first")


def extract_log(archive: tarfile.TarFile, directory: Path) -> Path:
    """Extract a backup's log replica and archive into a directory; return the replica's path."""
    (directory / ARCHIVE).mkdir()
    old = [name for name in archive.getnames() if name.startswith(f"{ARCHIVE}/")]
    # Use only the base names, to prevent path traversal. Debian 12's Python has no tar extraction
    # filter.
    destinations = {
        LOG: directory / LOG,
        **{name: directory / ARCHIVE / Path(name).name for name in old},
    }
    for name, destination in destinations.items():
        content = archive.extractfile(name)
        assert content is not None
        with destination.open("wb") as output:
            shutil.copyfileobj(content, output)
    return directory / LOG


def _install_replica(log: Path, destination: Path) -> None:
    """Move a log replica to `destination` with its archive, owned like the target directory."""
    owner, archive = destination.parent.stat(), log.with_name(ARCHIVE)
    for path in (log, archive, *archive.iterdir()):
        os.chown(path, owner.st_uid, owner.st_gid)
        fsync_path(path)
    rename_durably(archive, destination.with_name(ARCHIVE))
    rename_durably(log, destination)


@contextmanager
def _open_backup(source: Path | IO[bytes]) -> Iterator[tuple[tarfile.TarFile, Manifest]]:
    """Yield a backup's tar archive and its manifest.

    Raises:
        OperationError: The file is not a valid backup, or its format version is unsupported. I/O,
            lookup and value errors of the `with` block are also converted to this error.
    """
    file = source if isinstance(source, Path) else "the pool backup"
    try:
        with (
            gzip.open(source) as unpacked,
            open_untrusted_tar(cast("BinaryIO", unpacked)) as archive,
        ):
            found = archive.extractfile(MANIFEST)
            fields = json.loads(found.read(MANIFEST_BYTES_MAX)) if found else {}
            if fields["format"] > FORMAT:
                raise OperationError(
                    f"{file} was written by a newer version of vmpool: restore it with that version"
                )
            if fields["format"] < FIRST_FORMAT:
                raise OperationError(earlier_build_error(f"the pool backup {file}"))
            yield archive, Manifest(**{name: fields[name] for name in Manifest.__slots__})
    except (OSError, EOFError, tarfile.TarError, zlib.error, LookupError, ValueError) as error:
        raise OperationError(f"{file} cannot be restored: {error}") from error


async def _check_manifest(path: Path, manifest: Manifest) -> None:
    """Raise an `OperationError` unless the replica ends where the confirmed manifest says."""
    from pool_master.shell.log.replica import LogReplica

    replica = await LogReplica.open(path)
    try:
        last = await replica.tail()
    finally:
        await replica.close()
    records, events = (last.position, last.last_sequence) if last else (0, 0)
    if (records, events) != (manifest.records, manifest.events):
        raise OperationError(
            f"the backup was changed: its log has {records} records and {events} events, but its "
            f"manifest states {manifest.records} and {manifest.events}; use another backup"
        )


async def _restore(location: LogLocation, path: Path, manifest: Manifest) -> int:
    """Restore the event log from the replica at `path`, and install that as this master's own.

    The records are appended to the event log on NATS, and the pool is marked as restored from a
    backup.

    Returns:
        The number of hosts whose reports the pool now waits for.

    Raises:
        OperationError: A master is the leader, or the log cannot be restored from this replica.
    """
    import time

    from pool_master.shell.log.restore import mark_restored_from_backup

    await _check_manifest(path, manifest)
    remedy = "the pool is running, and does not need to be restored"
    async with restore_log(location, [path], remedy) as (_plan, _count, log, replica):
        awaited = await mark_restored_from_backup(log, replica, lambda: time.time_ns() // 1_000)
        # Install the replica before the local master starts, as a single file without SQLite's
        # auxiliary files.
        await replica.copy_to(single_file := path.with_name("whole.sqlite"))
        _install_replica(single_file, location.replica_path)
        return awaited
