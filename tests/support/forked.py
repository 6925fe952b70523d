"""Starts vmpool's processes from a fork server, which saves the time for imports.

Each child is a separate process with its own environment, files and exit code, as if a shell had
started it. It is in the network namespace of the calling thread. The fork server and all its
children exit with the test process.

All children show the fork server's command line in /proc, except for the services that `vmpool up`
starts. Those are forked from `vmpool up` and rewrite their command lines, because tests use these
to find them.
"""

import asyncio
import contextlib
import ctypes
import gc
import importlib
import io
import os
import pkgutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from asyncio.subprocess import Process
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final, NoReturn

from shared.process.own_python import PYTHON_COMMAND
from shared.process.programs import die_with_parent
from tests.support.blocking_calls import detector
from tests.support.linux.network import join_network_namespace

CLI_PACKAGE: Final = "vmpool.cli"
# The services that are started with `python -m`.
SERVICE_MODULES: Final = ("pool_master", "host_agent")
# PYTHONPATH at the start of the test run. The fork server, which may start later, reads it from the
# environment. A test that changes PYTHONPATH gets a new interpreter for the services of
# `vmpool up`.
PYTHONPATH: Final = os.environ.setdefault("TESTS_PYTHONPATH", os.environ.get("PYTHONPATH", ""))
DESCRIPTORS_MAX: Final = 1 << 20
# The fork server preloads this module, which then imports all of vmpool.
CONTEXT: Final = get_context("forkserver")
CONTEXT.set_forkserver_preload([__name__])


@dataclass(frozen=True, slots=True)
class NetworkNamespace:
    """The network namespace of a thread: its file in /proc, and its inode number."""

    path: Path
    inode: int

    @classmethod
    def current(cls) -> NetworkNamespace:
        """Return the namespace of the calling thread."""
        path = Path("/proc/thread-self").resolve() / "ns/net"
        return cls(path, path.stat().st_ino)

    def join(self) -> None:
        """Move the calling thread into the namespace. Requires root, unless it is already there."""
        if self.current().inode != self.inode:
            with self.path.open("rb") as file:
                join_network_namespace(file)


def service_argv(argv: Sequence[str]) -> list[str]:
    """Return the module and arguments if `argv` runs one of SERVICE_MODULES, or else []."""
    prefix = (*PYTHON_COMMAND, "-m")
    program = list(argv[len(prefix) :])
    return program if tuple(argv[: len(prefix)]) == prefix and program[0] in SERVICE_MODULES else []


def import_all() -> None:
    """Import both services and all CLI modules, which the CLI otherwise imports on demand."""
    gc.disable()  # Imports create no garbage.
    for program in SERVICE_MODULES:
        importlib.import_module(f"{program}.__main__")
    package_path = importlib.import_module(CLI_PACKAGE).__path__
    for module in pkgutil.walk_packages(package_path, f"{CLI_PACKAGE}."):
        importlib.import_module(module.name)
    # Running one command imports the modules for option parsing and output.
    with contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(SystemExit):
        importlib.import_module(f"{CLI_PACKAGE}.app").main(["vm", "list", "--help"])
    gc.freeze()
    gc.enable()


async def _create_process(*argv: str, **options: Any) -> Process:
    """Act as `asyncio.create_subprocess_exec`, but run SERVICE_MODULES without an exec."""
    if service_argv(argv) and os.environ.get("PYTHONPATH", "") == PYTHONPATH:
        sys.stdout.flush()  # Otherwise both processes would write the buffered output.
        options["preexec_fn"] = partial(
            _run_service_in_child, argv, options.get("env"), options.get("preexec_fn")
        )
    return await _create_with_exec(*argv, **options)


def _run_service_in_child(
    argv: tuple[str, ...], environment: dict[str, str] | None, preexec: Callable[[], None] | None
) -> NoReturn:
    """Run a service in a newly forked child, and exit without returning to the caller."""
    code: object = 1
    try:
        if preexec is not None:
            preexec()
        gc.freeze()  # The parent's file objects must not close reused descriptors when collected.
        os.closerange(3, DESCRIPTORS_MAX)
        asyncio._set_running_loop(None)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        # Python's default. Otherwise a client that aborts a transfer would kill the agent.
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)
        os.environ.update(environment or {})
        _show_command_line(argv)
        sys.argv = service_argv(argv)
        importlib.import_module(f"{sys.argv[0]}.__main__").main()
        code = 0
    except SystemExit as end:
        code = end.code or 0
    except BaseException:  # noqa: BLE001 - print it as the interpreter would
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code if isinstance(code, int) else 1)


def _show_command_line(argv: tuple[str, ...]) -> None:
    """Overwrite this process's command line, as shown in /proc, with `argv`."""
    begin, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    line = "\0".join(argv).encode()
    assert len(line) < end - begin, "the server's own command line is too short"
    ctypes.memmove(begin, line.ljust(end - begin, b"\0"), end - begin)


if "pytest" not in sys.modules:  # this is the fork server
    import_all()
    detector.install()
    _create_with_exec = asyncio.create_subprocess_exec
    asyncio.create_subprocess_exec = _create_process  # type: ignore[assignment]


def run_forked(
    words: list[str], *, stdin: str, environment: dict[str, str], timeout_s: float
) -> subprocess.CompletedProcess[str]:
    """Run `vmpool` with the arguments `words` and the input `stdin`, like `subprocess.run`."""
    with tempfile.TemporaryDirectory() as directory:
        paths = [Path(directory, name) for name in ("stdin", "stdout", "stderr")]
        paths[0].write_text(stdin)
        process = fork_vmpool(words, environment=environment, files=list(map(str, paths)))
        try:
            code = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise
        output, errors = (path.read_text() for path in paths[1:])
        return subprocess.CompletedProcess(words, code, output, errors)


def fork_vmpool(
    words: list[str], *, environment: dict[str, str], files: list[str]
) -> ForkedProcess:
    """Start `vmpool` with the arguments `words`; `files` are its stdin, stdout and stderr."""
    return ForkedProcess(f"{CLI_PACKAGE}.app", ["vmpool", *words], environment, files)


def start_process(argv: list[str], log: Path) -> subprocess.Popen[bytes] | ForkedProcess:
    """Start a process that appends its output to `log`. Services use the fork server."""
    if program := service_argv(argv):
        files = [os.devnull, str(log), str(log)]
        return ForkedProcess(f"{program[0]}.__main__", program, dict(os.environ), files)
    with log.open("ab") as output:
        return subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            preexec_fn=die_with_parent,
        )


class ForkedProcess:
    """A child of the fork server that runs a module's `main`, with `Popen`'s interface."""

    def __init__(
        self, module: str, argv: list[str], environment: dict[str, str], files: list[str]
    ) -> None:
        arguments = (module, argv, environment, files, NetworkNamespace.current())
        # A daemon process is not waited for at the end of the test run.
        self._process = CONTEXT.Process(target=_run_main, args=arguments, daemon=True)
        self._argv = argv
        self._process.start()
        assert self._process.pid is not None
        self.pid: Final = self._process.pid

    def poll(self) -> int | None:
        """Return the exit code, or None while the process is running."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its exit code."""
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired(self._argv, timeout or 0.0)
        return self._process.exitcode

    def terminate(self) -> None:
        """Send SIGTERM."""
        self._process.terminate()

    def kill(self) -> None:
        """Send SIGKILL."""
        self._process.kill()


def _run_main(
    module: str,
    argv: list[str],
    environment: dict[str, str],
    files: list[str],
    network: NetworkNamespace,
) -> None:
    """Run a module's `main` in this process; `files` become stdin, stdout and stderr."""
    die_with_parent()
    network.join()
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    for descriptor, path in enumerate(files):
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
        os.dup2(file, descriptor)
        os.close(file)
    sys.stdin = os.fdopen(0, closefd=False)
    sys.argv = argv
    importlib.import_module(module).main()
