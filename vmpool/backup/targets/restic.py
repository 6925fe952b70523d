"""Runs restic, which stores encrypted, deduplicated backups on S3 and other back ends.

restic reads its password and access keys from the environment. A repository in the directory
VM_REPOSITORIES of another one gets its password from that one (vm_repository.py).

restic can wait forever for a server that does not respond, and a healthy command can run for days.
A thread therefore stops a restic process that reads almost nothing for STALL_TIMEOUT_S while this
process waits for it.
"""

import fcntl
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryFile
from threading import Event, Thread
from typing import IO, Final

import msgspec
from msgspec import Struct

from shared.images.space_claims import measure_space
from shared.process.programs import die_with_parent, set_private_hostname
from shared.process.retry import retry
from vmpool.backup.errors import BackupError, InvalidSetting, TargetBusy
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.restic_locks import is_stale_lock, unique_hostname
from vmpool.client.errors import wrap_os_error

RESTIC: Final = "restic"
# The environment variable that names the repository to which a store is copied after backups.
COPY_REPOSITORY_VARIABLE: Final = "VMPOOL_BACKUP_COPY"
# The dot distinguishes it from the directories of schedules.
# Format of backups: do not reword.
VM_REPOSITORIES: Final = "vm.backups"
# restic's message for a missing repository. Since version 0.17, it also has its own exit code.
NO_REPOSITORY: Final = "Is there a repository"
NO_REPOSITORY_CODE: Final = 10
# The exit codes of restic after SIGINT and SIGTERM.
SIGNAL_CODES: Final = (128 + signal.SIGINT, 128 + signal.SIGTERM)
PASSWORD_VARIABLES: Final = ("RESTIC_PASSWORD", "RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD_COMMAND")
WRONG_PASSWORD: Final = "wrong password or no key found"  # noqa: S105 - a message
LOCKED: Final = "already locked"
LOCKED_CODE: Final = 11
# Longer than the lifetime of a dead machine's lock (restic_locks.py).
LOCK_TIMEOUT_S: Final = 2_400.0
LOCK_RETRY_DELAY_S: Final = 10.0
# The time that restic gets to remove its lock when it is stopped.
STOP_TIMEOUT_S: Final = 20.0
CHECK_INTERVAL_S: Final = 0.05
STALL_TIMEOUT_S: Final = 900.0
# Since version 0.17, restic retries for 15 minutes even if the keys are wrong or the bucket is
# missing. These commands are short, and are the first to meet such an error.
PROBE_COMMANDS: Final = ("cat", "init")
PROBE_TIMEOUT_S: Final = 30.0
# Reading this much counts as progress. Retries and the renewal of a lock read far less.
PROGRESS_BYTES_MIN: Final = 256 << 10
PIPE_BYTES: Final = 1 << 20
WARNING_BYTES_MAX: Final = 1 << 16
REASON_CHARACTERS_MAX: Final = 200
# restic's cache grows with the repository, and is usually on the disk of the event log. It is used
# only while this much space, or a quarter of the file system, is free.
CACHE_FREE_BYTES_MIN: Final = 16 << 30
# The same as restic's own.
CACHE_UNUSED_S_MAX: Final = 30 * 86_400
# The cache of a process without a home directory, such as a systemd service.
SERVICE_CACHE: Final = Path("/var/cache/vmpool/restic")
# The start of restic's warning about a failed download, which it may then retry.
FAILED_DOWNLOAD: Final = "Load(<"
# restic has no exit code for damage. These messages report wrong, missing or truncated data.
_DAMAGE: Final = re.compile(
    r"ciphertext verification failed|(invalid|wrong) data returned|returned invalid hash"
    r"|not found in (repository|index|snapshot)|unknown blob|key does not exist"
    r"|/[0-9a-f]{64}: no such file|too short|range is not satisfiable"
    # restic 0.14 reports a truncated object in this way. After a URL, it means a lost connection.
    r'|(?<!"): unexpected EOF',
    re.IGNORECASE,
)
_REMOTE: Final = re.compile(r"(?!local:)\w+:")
_PATH_VARIABLES: Final = ("RESTIC_PASSWORD_FILE", "RESTIC_CACERT", "AWS_SHARED_CREDENTIALS_FILE")
# restic sends the requests for a region that it does not know to us-east-1.
_WRONG_REGION: Final = re.compile("400 Bad Request|location constraint|region .* is wrong")
_VM_REPOSITORY: Final = re.compile(rf"(?P<shared>.+)/{re.escape(VM_REPOSITORIES)}/(?P<vm>[\w-]+)")
_ENCRYPTION_KEY: Final = re.compile(r'"encrypt": *"([^"]{44})"')
_REPOSITORY_ID: Final = re.compile(r'"id": *"([0-9a-f]{64})"')
_STATUS: Final = re.compile(r'^\{"message_type":"status"')


class ResticFailed(BackupError):
    """restic has exited with an error. `reason` is its standard error."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason

    @property
    def is_transient(self) -> bool:
        """Whether there is no evidence of damage."""
        return is_transient(self.reason)


class NoRepository(BackupError):
    """The restic repository does not exist or is unreachable."""


class WrongPassword(ResticFailed):
    """No key of the repository matches the password."""


class Terminated(BackupError):
    """A signal has terminated restic, which does not imply that the repository is damaged."""


class Stalled(BackupError):
    """restic was stopped because it made no progress."""


class _ErrorLine(Struct, frozen=True):
    """An error in the JSON output of restic 0.18. An error about one file is nested."""

    message: str = ""
    item: str = ""
    error: _ErrorLine | None = None


def copy_store(store: Store, repository: str) -> None:
    """Copy a whole store to a restic repository, except for its lock files and drafts.

    Raises:
        BackupError: restic is not installed or has failed, or the repository lacks an object.
    """
    # `restic forget` counts the copies by host name and path, which two stores can have in common.
    host = ("--host", f"vmpool-{store.identity}")
    # The names of lock files and temporary files begin with a dot.
    add_snapshot(repository, store.directory, *host, excluded=(".*", "*.part"))
    try:
        # restic has skipped all data that its index lists, even if the data is lost.
        run_restic(repository, "check", "--no-lock")
    except ResticFailed as error:
        raise BackupError(
            f"the copy may be incomplete: {str(error)[: 2 * REASON_CHARACTERS_MAX]}. If objects are"
            " lost, run `restic rebuild-index`, and `restic forget` for the damaged copies"
        ) from error


def add_snapshot(
    repository: str, directory: Path, *options: str, excluded: tuple[str, ...] = ()
) -> None:
    """Add the contents of a directory to a repository, by `restic backup` with `options`.

    `excluded` has the patterns of the names to omit below the directory.

    Raises:
        BackupError: restic is not installed, or has failed.
    """
    # restic would also match a bare pattern with the directory's parents, and then omit everything.
    below = re.sub(r"[\\*?\[\]]", r"\\\g<0>", str(directory.resolve()))
    patterns = (f"--exclude={below}/**/{x}" for x in excluded)
    run_restic(repository, "backup", *options, *patterns, ".", directory=directory)


def discard_cache(repository: str) -> None:
    """Empty a repository's cache, so that restic then reads the same objects as a new machine.

    The cache has copies of the index, the snapshots and the trees, which hide damage to the
    originals. A running restic process downloads a deleted file again, but needs the directories.

    Raises:
        OperationError: The repository is unreadable, or a file cannot be deleted.
    """
    # The cache directory of a VM's repository has no other cache.
    name = "*" if _VM_REPOSITORY.fullmatch(repository) else _repository_id(repository)
    with wrap_os_error(f"restic's cache of {repository} cannot be emptied"):
        for file in _cache_directory(repository).glob(f"{name}/*/*/{'[0-9a-f]' * 64}"):
            file.unlink(missing_ok=True)


def discard_unused_caches() -> None:
    """Delete this machine's caches of the VMs' repositories that were not opened for a long time.

    `restic prune --cleanup-cache` does that only beside the cache of the repository that it prunes.
    """
    for vm in (_cache_directory("") / VM_REPOSITORIES).glob("*/"):
        with suppress(OSError):
            used_at = max(x.stat().st_mtime for x in (vm, *vm.iterdir()))
            if time.time() - used_at > CACHE_UNUSED_S_MAX:
                shutil.rmtree(vm)


def _repository_id(repository: str) -> str:
    found = _REPOSITORY_ID.search(run_restic(repository, "cat", "config", "--no-lock"))
    if found is None:
        raise BackupError(f"the configuration of {repository} has no valid ID")
    return found[1]


@cache
def vm_password(shared: str) -> str:
    """Return the password of the VMs' repositories, which is the encryption key of `shared`.

    Raises:
        BackupError: That repository cannot be opened.
    """
    found = _ENCRYPTION_KEY.search(run_restic(shared, "cat", "masterkey", "--no-lock"))
    if found is None:
        raise BackupError(f"restic has not printed the master key of {shared}. Check its version")
    return found[1]


def index_files(repository: str) -> set[str]:
    """Return the IDs of restic's index files. A backup adds some, and a prune replaces them."""
    return {*run_restic(repository, "list", "index", "--no-lock").split()}


def is_transient(stderr: str) -> bool:
    """Return whether restic's messages lack evidence of damage, as after any unknown error.

    The messages before the last failed download are ignored, because a retry may have succeeded.
    """
    return _DAMAGE.search(stderr.rpartition(FAILED_DOWNLOAD)[2]) is None


def download_limit_option(mbit: int) -> str:
    """Return restic's option for a download limit in Mbit/s; 0 is unlimited."""
    return f"--limit-download={mbit * 1_000_000 // (8 * 1024)}"


def run_restic(
    repository: str,
    command: str,
    *options: str,
    directory: Path | None = None,
    waits: bool = True,
    on_warning: Callable[[str], object] = len,
    check: Callable[[], None] | None = None,
) -> str:
    """Run a restic command, and return its standard output without the progress lines.

    Stale locks are removed from the repository before each retry.

    Args:
        directory: The working directory.
        waits: Whether to retry for up to LOCK_TIMEOUT_S while the repository is locked.
        on_warning: Called with the standard error of a successful run.
        check: Called periodically in another thread. An exception from it stops restic, and is
            raised to the caller.

    Raises:
        TargetBusy: Another process has locked the repository for too long.
        NoRepository: The repository does not exist or is unreachable.
        InvalidSetting: The environment provides no password.
        Stalled: restic has made no progress for STALL_TIMEOUT_S.
        BackupError: restic is not installed, or has failed.
    """
    attempt = partial(_run, repository, command, *options, directory=directory, check=check)
    output, warnings = retry_while_locked(repository, attempt) if waits else attempt()
    on_warning(warnings)
    return output


def retry_while_locked[T](repository: str, attempt: Callable[[], T]) -> T:
    """Return the result of `attempt`, retrying for up to LOCK_TIMEOUT_S if it raises TargetBusy."""
    return retry(
        attempt,
        (TargetBusy,),
        timeout_s=LOCK_TIMEOUT_S,
        delay_s=LOCK_RETRY_DELAY_S,
        on_error=lambda _error: remove_stale_locks(repository),
    )


def remove_stale_locks(repository: str) -> None:
    """Remove the repository's locks if all of them are stale (see restic_locks.py).

    restic cannot remove a single lock. Nothing is gained by removing some, because a held lock
    still blocks a prune, and no lock can be acquired while a stale exclusive one exists.
    """

    def list_locks() -> set[str]:
        return {*_run(repository, "list", "locks", "--no-lock")[0].split()}

    locks = list_locks()
    if any(_may_be_held(repository, lock) for lock in locks):
        return
    # A renewed lock is listed under a new ID.
    if locks and list_locks() <= locks:
        _run(repository, "unlock")


def _may_be_held(repository: str, lock: str) -> bool:
    """Return whether the lock with this ID is neither provably stale nor damaged."""
    try:
        content, _ = _run(repository, "cat", "lock", lock, "--no-lock")
    except Stalled:
        # restic keeps retrying if the holder has renewed or released the lock since the listing.
        return True
    except ResticFailed as error:
        # A damaged lock must not block the removal of the others. restic 0.14 panics on a short one.
        return error.is_transient and "panic:" not in error.reason
    return not is_stale_lock(content, datetime.now(UTC))


def _run(
    repository: str,
    command: str,
    *options: str,
    directory: Path | None = None,
    check: Callable[[], None] | None = None,
) -> tuple[str, str]:
    """Run restic once, and return its standard output and its standard error.

    The parameters and errors are those of `run_restic`, but a locked repository raises TargetBusy
    immediately.
    """
    with open_restic(repository, command, *options, directory=directory, check=check) as restic:
        return restic.read_output(), restic.warnings()


def _command_line(repository: str, command: str, *options: str) -> tuple[str, ...]:
    """Return the command line of a restic command, after checking that it can run."""
    if not any(map(os.environ.get, PASSWORD_VARIABLES)):
        raise InvalidSetting(
            f"{repository} is encrypted, but no password is set. Write a password to a file, keep "
            f"a copy of it elsewhere, and set {PASSWORD_VARIABLES[1]} to the path of the file"
        )
    if shutil.which(RESTIC) is None:
        raise BackupError(
            f"{RESTIC} is not installed. Install it to store or copy backups off-site"
        )
    cached = _cache_directory(repository)
    cache_option = f"--cache-dir={cached}" if _has_space_for_cache(cached) else "--no-cache"
    if not _REMOTE.match(repository):  # A backup runs in another working directory.
        repository = str(Path(repository.removeprefix("local:")).absolute())
    return (RESTIC, command, "--repo", repository, "--json", cache_option, *options)


def _cache_directory(repository: str) -> Path:
    """Return restic's default cache directory, or SERVICE_CACHE if it has none.

    Without a cache, each command downloads the whole index, and each listing all snapshots. Each
    VM's repository has a subdirectory, because restic examines all caches in the directory.
    """
    places = (("RESTIC_CACHE_DIR", ""), ("XDG_CACHE_HOME", "restic"), ("HOME", ".cache/restic"))
    found = (Path(os.environ[name], below) for name, below in places if os.environ.get(name))
    base, of_vm = next(found, SERVICE_CACHE).absolute(), _VM_REPOSITORY.fullmatch(repository)
    return base / VM_REPOSITORIES / of_vm["vm"] if of_vm else base


def _has_space_for_cache(cache: Path) -> bool:
    """Return whether the file system of restic's cache has ample free space."""
    for directory in (cache, *cache.parents):
        with suppress(OSError):
            space = measure_space(directory)
            return space.free >= min(CACHE_FREE_BYTES_MIN, space.size // 4)
    return False


class ResticProcess:
    """A running restic process, with a pipe to either its standard input or its standard output.

    The methods raise the errors of `run_restic` if the process has failed, or has made no progress
    for `timeout_s`.
    """

    def __init__(
        self, action: str, process: subprocess.Popen[bytes], *, errors: IO[bytes], timeout_s: float
    ) -> None:
        self._timeout_s = timeout_s
        pipe = process.stdin or process.stdout
        assert pipe is not None
        self._action, self._process, self._pipe, self._errors = action, process, pipe, errors
        # The monotonic start times of the waits that are in progress.
        self._waits: list[float] = []
        # The reason why the supervising thread has stopped the process.
        self._failure: Exception | None = None
        with suppress(OSError):  # The user's pipes have reached their limit.
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Mark a block that waits for restic. If restic stalls during the block, it is stopped."""
        self._waits.append(started_at := time.monotonic())
        try:
            yield
        finally:
            self._waits.remove(started_at)

    def write(self, data: bytes | memoryview) -> None:
        """Write all of `data` to restic's standard input."""
        rest = memoryview(data)
        try:
            with self.waiting():
                while rest:
                    rest = rest[os.write(self._pipe.fileno(), rest) :]
        except BrokenPipeError:
            self.finish()
            raise Terminated(f"{self._action}: exited before the end of its input") from None

    def read(self, length: int) -> bytes:
        """Return `length` bytes of restic's standard output, or fewer at its end."""
        with self.waiting():
            return self._pipe.read(length)

    def read_output(self) -> str:
        """Wait until restic has exited successfully, and return its output without progress."""
        try:
            with self.waiting():
                lines = (line.decode(errors="replace") for line in self._pipe)
                output = "".join(line for line in lines if not _STATUS.match(line))
        except BaseException:
            # If the pipe were closed first, SIGPIPE could kill restic before it removes its lock.
            self._stop(closes_pipe=False)
            raise
        self.finish()
        return output

    def finish(self) -> None:
        """End the stream, and wait until restic has exited successfully."""
        self._pipe.close()
        with self.waiting():
            exit_code = self._process.wait()
        if self._failure:
            raise self._failure
        if exit_code < 0 or exit_code in SIGNAL_CODES:
            raise Terminated(f"{self._action}: terminated by a signal")
        if exit_code:
            raise _classify_error(self._action, exit_code, self.warnings())

    def assert_running(self) -> None:
        """Check that restic has not exited, and is not being stopped."""
        if self._failure or self._process.poll() is not None:
            self.finish()
            raise Terminated(f"{self._action}: exited unexpectedly")

    def warnings(self) -> str:
        """Return the end of restic's standard error so far."""
        descriptor = self._errors.fileno()
        start = max(0, os.fstat(descriptor).st_size - WARNING_BYTES_MAX)
        return _join_messages(os.pread(descriptor, WARNING_BYTES_MAX, start))

    def messages(self) -> Iterator[str]:
        """Yield the message in each line of the standard error of a process that has exited."""
        self._errors.seek(0)
        return (_join_messages(line) for line in self._errors)

    @contextmanager
    def supervised(self, check: Callable[[], None] | None) -> Iterator[None]:
        """Stop restic if it stalls, if `check` raises an error, and at the end of the block."""
        finished = Event()
        thread = Thread(target=self._supervise, args=(check, finished), daemon=True)
        thread.start()
        try:
            yield
        finally:
            finished.set()
            # restic may not react to the signal while it is blocked on the pipe.
            self._stop(closes_pipe=True)
            thread.join()

    def _supervise(self, check: Callable[[], None] | None, finished: Event) -> None:
        counted, progress_at = 0, 0.0
        try:
            while not finished.wait(CHECK_INTERVAL_S if check else self._timeout_s / 100):
                if check:
                    check()
                now = time.monotonic()
                if (total := _bytes_read(self._process.pid)) >= counted + PROGRESS_BYTES_MIN:
                    counted, progress_at = total, now
                self._assert_progress(now - max(progress_at, min([now, *self._waits])))
        except Exception as error:  # noqa: BLE001 - `finish` raises it
            self._failure = error
            self._stop(closes_pipe=False)

    def _assert_progress(self, stalled_s: float) -> None:
        if stalled_s > self._timeout_s:
            raise Stalled(
                f"{self._action}: no progress for {self._timeout_s:.0f} s. Check the server, the"
                f" bucket and the keys. {self.warnings()[-REASON_CHARACTERS_MAX:]}".rstrip()
            )

    def _stop(self, *, closes_pipe: bool) -> None:
        """Interrupt restic, and kill it if it has not exited within STOP_TIMEOUT_S.

        The delay lets restic remove its lock, which would otherwise block prunes.
        """
        self._process.send_signal(signal.SIGINT)
        if closes_pipe:
            self._pipe.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(STOP_TIMEOUT_S)
        self._process.kill()


def _bytes_read(pid: int) -> int:
    """Return the bytes that a process has read from files, pipes and sockets; 0 if it has exited."""
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/io").read_text().split()[1])
    return 0


@contextmanager
def open_restic(
    repository: str,
    command: str,
    *options: str,
    writes: bool = False,
    source: IO[bytes] | None = None,
    environment: Mapping[str, str] | None = None,
    directory: Path | None = None,
    check: Callable[[], None] | None = None,
) -> Iterator[ResticProcess]:
    """Run a restic command during the block, and stop it if it is still running at the end.

    The caller writes the command's input if `writes` is set, and otherwise reads its output.
    `source` is a file for its input, and `environment` contains additional variables. For the other
    parameters, see `run_restic`.
    """
    variables = {**os.environ, **(environment or {})}
    if of_vm := _VM_REPOSITORY.fullmatch(repository):
        variables = {name: x for name, x in variables.items() if name not in PASSWORD_VARIABLES}
        variables[PASSWORD_VARIABLES[0]] = vm_password(of_vm["shared"])
    # A password command may depend on the real host name.
    hostname = "" if variables.get("RESTIC_PASSWORD_COMMAND") else unique_hostname()
    with (
        TemporaryFile() as errors,
        subprocess.Popen(
            _command_line(repository, command, *options),
            cwd=directory,
            stdin=subprocess.PIPE if writes else source or subprocess.DEVNULL,
            stdout=subprocess.DEVNULL if writes else subprocess.PIPE,
            stderr=errors,
            env=_absolute_paths(variables),
            preexec_fn=partial(_prepare_child, hostname.encode()),  # noqa: PLW1509 - takes no lock
        ) as process,
    ):
        action = f"{RESTIC} {command}, {repository}"
        timeout_s = PROBE_TIMEOUT_S if command in PROBE_COMMANDS else STALL_TIMEOUT_S
        restic = ResticProcess(action, process, errors=errors, timeout_s=timeout_s)
        with restic.supervised(check):
            yield restic


def _absolute_paths(variables: dict[str, str]) -> dict[str, str]:
    """Return an environment that means the same in any working directory."""
    variables.pop("PWD", None)  # Go would prefer it to the resolved path.
    return variables | {
        x: str(Path(variables[x]).absolute()) for x in _PATH_VARIABLES if variables.get(x)
    }


def _prepare_child(hostname: bytes) -> None:
    """Set up restic's process before it starts. An empty `hostname` keeps the machine's name."""
    # An orphan would be unsupervised, and could renew its lock forever.
    die_with_parent(signal.SIGINT)
    if hostname:
        set_private_hostname(hostname)


def _join_messages(stderr: bytes) -> str:
    """Return the messages in restic's standard error as one line of text."""
    lines = stderr.decode(errors="replace").splitlines()
    return " ".join(word for line in lines for word in _message_of(line).split())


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
    if ", s3:" in action and _WRONG_REGION.search(stderr):
        message += (
            ". Check the bucket's region: AWS_DEFAULT_REGION must be unset or name it, and a recent"
            " region of Amazon S3 needs a newer restic"
        )
    if exit_code == LOCKED_CODE or LOCKED in stderr:
        return TargetBusy(message)
    if exit_code == NO_REPOSITORY_CODE or NO_REPOSITORY in stderr:
        return NoRepository(message)
    if WRONG_PASSWORD in stderr:
        advice = (
            "If the masters had a password in /etc/vmpool/backup.env, vmpool 0.2.0 has used that"
            " password instead of the schedule's"
        )
        return WrongPassword(f"{message}. {advice}", stderr)
    return ResticFailed(message, stderr)
