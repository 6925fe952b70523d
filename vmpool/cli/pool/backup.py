"""`vmpool pool backup` and `restore`: back up the pool's state to a file, and restore it.

pool_master/shell/log/backup_format.py describes the file's content, which does not include VM
disks. The machine's configuration and keys are restored manually, with `tar`.
"""

import gzip
import json
import os
import shutil
import tarfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, BinaryIO, Final, cast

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
from vmpool.cli.pool.restore_report import await_report
from vmpool.client.confirmation import confirm
from vmpool.client.errors import OperationError
from vmpool.client.log_location import LogLocation, locate_log, restore_log
from vmpool.client.options import JsonFlag
from vmpool.client.output.render import Terminal
from vmpool.client.output.sizes import format_size
from vmpool.client.settings import MACHINE_DIRECTORY

if TYPE_CHECKING:
    from pool_master.config import MasterConfig

# The certificates, keys and systemd units that `vmpool pool init` or `join` has installed.
KEY_DIRECTORIES: Final = tuple(Path("/etc/pki") / name for name in ("CA", "libvirt", "qemu"))
UNIT_DIRECTORY: Final = Path("/etc/systemd/system")
# Configuration files and keys are small. The limit excludes an event log in the same directory.
FILE_BYTES_MAX: Final = 1 << 20

ConfigOption = Annotated[
    Path, typer.Option("--config", metavar="FILE", help="Configuration file of the master.")
]


def backup(
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="Backup file to write. An existing file is replaced."),
    ],
    *,
    config: ConfigOption = MACHINE_DIRECTORY / "master.toml",
    as_json: JsonFlag = False,
) -> None:
    """Back up the state of the running pool: event log, users, configuration and keys.

    Run this on a master. The file contains secrets, so keep it private. It does not include VM
    disks.
    """
    import asyncio

    from pool_master.config import load_config
    from pool_master.shell.log.backup_file import write_backup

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
                files=_config_files(config, master_config),
            )
        )
    except OSError as error:
        raise OperationError(f"the backup cannot be written: {error}") from error
    terminal = Terminal(is_json=as_json)
    terminal.print_json({**asdict(manifest), "file": str(file), "bytes": file.stat().st_size})
    size = format_size(file.stat().st_size)
    terminal.print_text(
        f"{file}: {manifest.events} events of the pool {master_config.pool}, {size}", "green"
    )
    terminal.print_text(
        "The file contains the pool's keys and passwords. Store it where only you can read it."
    )


def _config_files(config: Path, master_config: "MasterConfig") -> Iterator[Path]:
    """Yield the absolute paths of a master's configuration files and keys, for a backup.

    These are the files below the directory of `config`, and the secret and TLS files that
    `master_config` refers to. On an installed machine, the certificates in `KEY_DIRECTORIES` and
    vmpool's systemd units are included too.

    Missing files, SQLite files and files larger than FILE_BYTES_MAX are skipped. So is the record
    of the machine's hardware identity, so that another machine with these files can replace this
    one.
    """
    from host_agent.shell.machine import IDENTITY_FILE

    named = [
        master_config.password_file,
        master_config.fence_file,
        master_config.channels_file,
        master_config.oidc_secret_file,
    ]
    named += [
        master_config.nats_nkey_seed_file,
        master_config.tls_certificate,
        master_config.tls_key,
        master_config.tls_ca_file,
    ]
    found = sorted(config.parent.rglob("*"))
    if config.parent == MACHINE_DIRECTORY:
        found += [path for directory in KEY_DIRECTORIES for path in sorted(directory.rglob("*"))]
        found += sorted(UNIT_DIRECTORY.glob("vmpool-*.service"))
    for path in dict.fromkeys([*found, *(Path(name) for name in named if name)]):
        is_included = ".sqlite" not in path.name and path.name != IDENTITY_FILE.name
        if is_included and path.is_file() and path.stat().st_size <= FILE_BYTES_MAX:
            yield path.absolute()


# --- restore


def restore(
    context: typer.Context,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="Backup file from `vmpool pool backup`.")
    ],
    *,
    config: ConfigOption = MACHINE_DIRECTORY / "master.toml",
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Restore the pool's state from a backup, onto empty NATS servers.

    Running guests keep running. Changes since the backup are taken from the hosts and the storage.
    The masters may already be running, because they wait for the event log. The command then ends
    with the report of `vmpool pool restore-report`.

    Stop all masters and NATS servers of the old pool first, or VMs may run twice (split brain).
    You are asked to confirm that, unless --yes is given.
    """
    import asyncio

    terminal = Terminal(is_json=as_json)
    location = locate_log("", config)
    _assert_empty(location.replica_path)
    with _open_backup(file) as (archive, manifest):
        if manifest.pool != location.pool:
            raise OperationError(
                f"the backup belongs to the pool {manifest.pool}, but {config} belongs to the "
                f"pool {location.pool}"
            )
        terminal.print_text(
            f"backup of {manifest.created_at}: {manifest.events} events of the pool {manifest.pool}"
        )
        if not yes:
            confirm(
                "All masters and NATS servers of the old pool must be permanently stopped. If one "
                "is still running, VMs may run twice (split brain).",
                is_confirmed=False,
            )
        location.replica_path.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=location.replica_path.parent, prefix=".restore-") as staging:
            awaited = asyncio.run(_restore(location, extract_log(archive, Path(staging)), manifest))
    terminal.print_text("The event log is restored.", "green")
    entries = await_report(context, terminal)
    terminal.print_json({**asdict(manifest), "hosts": awaited, "report": entries})


def _assert_empty(replica: Path) -> None:
    """Raise an `OperationError` if this master still has a log replica or a log archive."""
    if replica.exists():
        raise OperationError(
            f"this master has a log replica at {replica}, which may be newer than the backup: "
            "restore it with `vmpool log restore --from-replica`, or move it away if it is unusable"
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
def _open_backup(file: Path) -> Iterator[tuple[tarfile.TarFile, Manifest]]:
    """Yield a backup's tar archive and its manifest.

    Raises:
        OperationError: The file is not a valid backup, or its format version is unsupported. I/O,
            lookup and value errors of the `with` block are also converted to this error.
    """
    try:
        with gzip.open(file) as unpacked, open_untrusted_tar(cast("BinaryIO", unpacked)) as archive:
            found = archive.extractfile(MANIFEST)
            fields = json.loads(found.read(FILE_BYTES_MAX)) if found else {}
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
