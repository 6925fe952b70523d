"""Runs restic, which stores encrypted, deduplicated backups on S3 and other back ends.

restic reads its password and access keys from the environment.
"""

import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryFile
from threading import Event
from typing import Final

import msgspec
from msgspec import Struct

from vmpool.backup.errors import BackupError, InvalidSetting
from vmpool.backup.store.directory import Store, TargetBusy
from vmpool.client.progress import TransferCallback

RESTIC: Final = "restic"
# The environment variable that names the repository to which a store is copied after backups.
COPY_REPOSITORY_VARIABLE: Final = "VMPOOL_BACKUP_COPY"
# restic's message for a missing repository. Since version 0.17, it also has its own exit code.
NO_REPOSITORY: Final = "Is there a repository"
NO_REPOSITORY_CODE: Final = 10
# The exit codes of restic after SIGINT and SIGTERM.
SIGNAL_CODES: Final = (128 + signal.SIGINT, 128 + signal.SIGTERM)
PASSWORD_VARIABLES: Final = ("RESTIC_PASSWORD", "RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD_COMMAND")
LOCKED: Final = "already locked"
LOCKED_CODE: Final = 11
# restic considers the lock of a dead process stale after half an hour.
LOCK_TIMEOUT_S: Final = 2_400.0
LOCK_RETRY_DELAY_S: Final = 10.0
# The time that restic gets to remove its lock when it is stopped.
STOP_TIMEOUT_S: Final = 20.0
CHECK_INTERVAL_S: Final = 0.05
_STATUS: Final = re.compile(r'^\{"message_type":"status"')


class ResticFailed(BackupError):
    """restic has exited with an error. `reason` is its standard error."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class NoRepository(BackupError):
    """The restic repository does not exist or is unreachable."""


class Terminated(BackupError):
    """A signal has terminated restic, which does not imply that the repository is damaged."""


class _Status(Struct, frozen=True):
    """A progress line in restic's JSON output."""

    bytes_done: int = 0
    total_bytes: int = 0


class _ErrorLine(Struct, frozen=True):
    """An error in the JSON output of restic 0.18. An error about one file is nested."""

    message: str = ""
    item: str = ""
    error: "_ErrorLine | None" = None


def copy_store(store: Store, repository: str) -> None:
    """Copy a whole store to a restic repository, except for its lock files and drafts.

    Raises:
        BackupError: restic is not installed, or has failed.
    """
    # The names of lock files and temporary files begin with a dot.
    add_snapshot(repository, store.directory, "--exclude", ".*", "--exclude", "*.part")


def add_snapshot(
    repository: str,
    directory: Path,
    *options: str,
    on_transfer: TransferCallback = lambda _done, _total: None,
) -> None:
    """Add the contents of a directory to a repository, by `restic backup` with `options`.

    Raises:
        BackupError: restic is not installed, or has failed.
    """
    run_restic(repository, "backup", *options, ".", directory=directory, on_transfer=on_transfer)


def run_restic(
    repository: str,
    command: str,
    *options: str,
    directory: Path | None = None,
    on_transfer: TransferCallback = lambda _done, _total: None,
    waits: bool = True,
    on_warning: Callable[[str], object] = len,
    check: Callable[[], None] | None = None,
) -> str:
    """Run a restic command, and return its standard output without the progress lines.

    Stale locks are removed from the repository before each retry.

    Args:
        directory: The working directory.
        on_transfer: Called with the completed and the total number of bytes.
        waits: Whether to retry for up to LOCK_TIMEOUT_S while the repository is locked.
        on_warning: Called with the standard error of a successful run.
        check: Called periodically in another thread. An exception from it stops restic, and is
            raised to the caller.

    Raises:
        TargetBusy: Another process has locked the repository for too long.
        NoRepository: The repository does not exist or is unreachable.
        InvalidSetting: The environment provides no password.
        BackupError: restic is not installed, or has failed.
    """
    deadline = time.monotonic() + (LOCK_TIMEOUT_S if waits else 0)
    while True:
        try:
            output, warnings = _run(
                repository,
                command,
                *options,
                directory=directory,
                on_transfer=on_transfer,
                check=check,
            )
        except TargetBusy:
            if time.monotonic() > deadline:
                raise
        else:
            on_warning(warnings)
            return output
        time.sleep(LOCK_RETRY_DELAY_S)
        # This removes only stale locks, whose processes have died.
        _run(repository, "unlock")


def _run(
    repository: str,
    command: str,
    *options: str,
    directory: Path | None = None,
    on_transfer: TransferCallback = lambda _done, _total: None,
    check: Callable[[], None] | None = None,
) -> tuple[str, str]:
    """Run restic once, and return its standard output and its standard error.

    The parameters and errors are those of `run_restic`, but a locked repository raises TargetBusy
    immediately.
    """
    if not any(map(os.environ.get, PASSWORD_VARIABLES)):
        raise InvalidSetting(
            f"{repository} is encrypted, but no password is set. Write a password to a file, keep "
            f"a copy of it elsewhere, and set {PASSWORD_VARIABLES[1]} to the path of the file"
        )
    output = []
    with TemporaryFile("w+") as errors:
        try:
            process = subprocess.Popen(
                (RESTIC, command, "--repo", repository, "--json", *options),
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )
        except FileNotFoundError:
            raise BackupError(
                f"{RESTIC} is not installed. Install it to store or copy backups off-site"
            ) from None
        with process, _monitor(process, check):
            assert process.stdout is not None
            try:
                for line in process.stdout:
                    if _STATUS.match(line):
                        status = msgspec.json.decode(line, type=_Status)
                        on_transfer(status.bytes_done, status.total_bytes)
                    else:
                        output.append(line)
            except BaseException:
                _stop(process)
                raise
        errors.seek(0)
        warnings = " ".join(word for line in errors for word in _message_of(line).split())
    if process.returncode < 0 or process.returncode in SIGNAL_CODES:
        raise Terminated(f"{RESTIC} {command}, {repository}: terminated by a signal")
    if process.returncode:
        raise _classify_error(f"{RESTIC} {command}, {repository}", process.returncode, warnings)
    return "".join(output), warnings


def _message_of(line: str) -> str:
    """Return the message in a line of restic's standard error, which is text or JSON."""
    try:
        found = msgspec.json.decode(line, type=_ErrorLine)
    except msgspec.DecodeError:
        return line
    message = (found.error or found).message
    return f"{found.item}: {message}" if found.item and message else message or line


def _classify_error(action: str, exit_code: int, stderr: str) -> BackupError:
    """Return the exception for a restic command that has exited with an error."""
    message = f"{action}: {stderr or f'exit code {exit_code}'}"
    if exit_code == LOCKED_CODE or LOCKED in stderr:
        return TargetBusy(message)
    if exit_code == NO_REPOSITORY_CODE or NO_REPOSITORY in stderr:
        return NoRepository(message)
    return ResticFailed(message, stderr)


@contextmanager
def _monitor(process: subprocess.Popen[str], check: Callable[[], None] | None) -> Iterator[None]:
    """Call `check` periodically in a thread. If it raises, stop the process and re-raise."""
    finished = Event()

    def poll() -> None:
        try:
            while check is not None and not finished.wait(CHECK_INTERVAL_S):
                check()
        except BaseException:
            _stop(process)
            raise

    with ThreadPoolExecutor(1) as threads:
        polling = threads.submit(poll)
        try:
            yield
        finally:
            finished.set()
        polling.result()


def _stop(process: subprocess.Popen[str]) -> None:
    """Interrupt restic, and kill it if it has not exited within STOP_TIMEOUT_S.

    The delay lets restic remove its lock, which would otherwise block prunes.
    """
    process.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_TIMEOUT_S)
    process.kill()
