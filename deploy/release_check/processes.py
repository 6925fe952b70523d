"""Runs one command of the release check at a time, and removes whatever the command leaves behind.

All commands use the same temporary directory on a machine. If the runner is killed, the next run
finds that directory, and with it the processes, labs and mounts of the interrupted command.
"""

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from deploy.release_check.plugin import EVENTS
from shared.process.programs import die_with_parent

PROJECT: Final = Path(__file__).parents[2]
POLL_INTERVAL_S: Final = 0.5
# The time that an interrupted command has for its own teardown.
GRACE_PERIOD_S: Final = 60
# A step leaves tens of GB, and a disk that discards each freed block can need 30 s per GB.
CLEAN_UP_TIMEOUT_S: Final = 3_600
# Variables with these prefixes can deselect or shorten tests, which the results would not show.
NOT_INHERITED: Final = ("PYTEST_ADDOPTS", "VMPOOL_")


def temporary_directory() -> Path:
    """Return the commands' TMPDIR. The name is short, because Unix sockets are created below it."""
    return Path(tempfile.gettempdir()) / "vmtest-rc"


@contextlib.contextmanager
def machine_lock() -> Iterator[None]:
    """Hold the lock of this machine's release checks, or exit if another process holds it."""
    descriptor = os.open(f"{temporary_directory()}.lock", os.O_CREAT | os.O_NOFOLLOW, 0o644)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SystemExit("Another release check is running. Wait for it, or stop it.") from None
        yield
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def running(argv: Sequence[str], root: Path, *, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in `root` during the block, and then interrupt it if it has not ended.

    The command is also interrupted if this process dies. Its output is appended to `log`.
    """
    temporary_directory().mkdir(mode=0o700)
    # Without cached bytecode, each of the tests' processes would compile all of vmpool again.
    settings = {"TMPDIR": str(temporary_directory()), "PYTHONDONTWRITEBYTECODE": ""}
    inherited = {name: x for name, x in os.environ.items() if not name.startswith(NOT_INHERITED)}
    with log.open("a") as output:
        print("+", *argv, file=output, flush=True)
        # `timeout` forwards the signal to all processes of its group, and kills them if they remain.
        process = subprocess.Popen(
            ["timeout", f"--kill-after={GRACE_PERIOD_S}", "0", *argv],
            cwd=root,
            env=inherited | settings,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            preexec_fn=_interrupt_with_parent,  # noqa: PLW1509 (this process has no threads)
        )
    try:
        yield process
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(2 * GRACE_PERIOD_S)


def _interrupt_with_parent() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # A shell's background job ignores it.
    die_with_parent(signal.SIGINT)


def follow_events(
    process: subprocess.Popen[bytes], directory: Path
) -> Iterator[list[dict[str, Any]]]:
    """Yield the plugin's new events in each poll interval, until the process has ended."""
    offset, has_ended = 0, False
    while not has_ended:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(POLL_INTERVAL_S)
        has_ended = process.returncode is not None
        with (directory / EVENTS).open("rb") as events:
            events.seek(offset)
            lines = [line for line in events if line.endswith(b"\n")]
        offset += sum(map(len, lines))
        yield [json.loads(line) for line in lines]


def remove_leftovers(stop_commands: Sequence[Sequence[str]] = ()) -> None:
    """Run `stop_commands`, and remove the temporary directory with its labs and processes."""
    if not (directory := temporary_directory()).exists():
        return
    script = "vmpool_directory_to_remove=$0; . deploy/test-directory.sh"
    for argv in stop_commands:
        subprocess.run(argv, cwd=PROJECT, check=False, timeout=CLEAN_UP_TIMEOUT_S)
    _kill_processes_of(directory)
    argv = ["bash", "-c", script, str(directory)]
    subprocess.run(argv, cwd=PROJECT, check=True, timeout=CLEAN_UP_TIMEOUT_S)


def _kill_processes_of(directory: Path) -> None:
    """Kill the processes that have inherited a TMPDIR in `directory`, even if they are daemons."""
    setting = b"\0TMPDIR=" + bytes(directory)
    for file in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            environment = b"\0" + file.read_bytes()
            if setting + b"\0" in environment or setting + b"/" in environment:
                os.kill(int(file.parent.name), signal.SIGKILL)
