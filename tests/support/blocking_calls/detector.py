"""Detects calls with which a stalled dependency could block a whole service.

These calls are reported:

- on the event loop of any service: access to an SR, `time.sleep`, waiting for a process, a blocking
  connect, and name resolution
- on the agent's event loop: the start of a process
- in the shared thread pools of asyncio and anyio: access to an SR by the agent

The detector examines calls and never measures time. Audit hooks report most calls, and the
functions without an audit event are wrapped. The call itself proceeds. Its stack is appended to the
file that REPORT_VARIABLE names, and tests/conftest.py then fails the current test.

The detector decides by path, because the services read `/proc` and their own files on the loop on
purpose. It cannot see I/O in C libraries, or on an open file object.

See docs/design/host-health.md#stalled-storage.
"""

import asyncio
import importlib
import os
import re
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE
from pathlib import Path
from types import FrameType
from typing import Any, Final

REPORT_VARIABLE: Final = "TESTS_BLOCKING_CALLS"
ROOT: Final = f"{Path(__file__).parents[3]}/"
SERVICES: Final = ("host_agent/", "pool_master/", "shared/", "vmpool/machine/")
# These run a private event loop, which nothing else depends on.
CLIENTS: Final = ("vmpool/cli/", "vmpool/backup/", "vmpool/machine/doctor/")
FAKES: Final = ("tests/", "vmpool/simulator/", "host_agent/shell/simulated/")
SERVICE_LOOP: Final = "shared/process/event_loop.py"
# Each of these functions may block, for the given reason.
ALLOWED: Final = {
    "_accepts_connections": "the master probes its own Unix socket once, when it starts",
    "pause_ha_before_shutdown": "all other tasks of the machine service have ended",
}

_PATH_EVENTS: Final = frozenset(
    {"open", "os.chmod", "os.chown", "os.link", "os.listdir", "os.mkdir", "os.remove", "os.rename"}
    | {"os.rmdir", "os.scandir", "os.truncate", "os.utime", "fcntl.flock"}
)
_PATH_FUNCTIONS: Final = (
    *("access", "close", "fdatasync", "fstat", "fstatvfs", "fsync", "lstat", "pread", "preadv"),
    *("pwrite", "readlink", "stat", "statvfs"),
)
_IMAGE_SUFFIXES: Final = (".qcow2", ".raw", ".iso")
_ADDRESS: Final = re.compile(r"[\d.]*|.*:.*|localhost")
_access, _readlink = os.access, os.readlink
_reported: set[str] = set()
_report_file = ""
# In a shared thread, the line of the agent that has submitted the running call.
_submitter: Final = ContextVar("submitter", default="")


def install() -> None:
    """Watch this process and its forks from now on, if REPORT_VARIABLE is set."""
    global _report_file  # noqa: PLW0603 - a forked service replaces its environment
    _report_file = os.environ.get(REPORT_VARIABLE, "")
    if not _report_file:
        return
    sys.addaudithook(_on_audit_event)
    for name in _PATH_FUNCTIONS:
        _wrap(os, name, _check_path)
    _wrap(time, "sleep", lambda _seconds: _check_wait("time.sleep"))
    _wrap(subprocess.Popen, "communicate", lambda _process: _check_wait("Popen.communicate"))
    # uvloop starts processes without an audit event.
    _wrap(asyncio, "create_subprocess_exec", _check_process_start)
    _track_submitter(asyncio, "to_thread")
    with suppress(ImportError):  # A service may start a Python that has no packages.
        _track_submitter(importlib.import_module("anyio.to_thread"), "run_sync")


def _track_submitter(module: object, name: str) -> None:
    """Wrap a function that runs its first argument in a shared thread, in a copy of the context."""
    original = getattr(module, name)

    @wraps(original)
    async def submit(*arguments: Any, **options: Any) -> Any:
        caller = sys._getframe(1)
        line = f"{caller.f_code.co_filename.removeprefix(ROOT)}:{caller.f_lineno}"

        def call(*given: Any, **named: Any) -> Any:
            _submitter.set(line if line.startswith(("host_agent/", "shared/images/")) else "")
            return arguments[0](*given, **named)

        return await original(call, *arguments[1:], **options)

    setattr(module, name, submit)


def _wrap(owner: object, name: str, check: Callable[[Any], None]) -> None:
    """Replace a function with one that first passes its first argument to `check`."""
    original = getattr(owner, name)

    @wraps(original)
    def checked(*arguments: Any, **options: Any) -> Any:
        if arguments:
            check(arguments[0])
        return original(*arguments, **options)

    setattr(owner, name, checked)
    for supported in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if original in supported:
            supported.add(checked)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _PATH_EVENTS:
        _check_path(arguments[0])
    elif event == "subprocess.Popen":
        _check_process_start(arguments[0])
    elif event == "socket.connect":
        if arguments[0].getblocking() and arguments[0].type == socket.SOCK_STREAM:
            _check_wait("a blocking connect")
    elif event == "socket.getaddrinfo" and not _ADDRESS.fullmatch(str(arguments[0] or "")):
        _check_wait("name resolution")


def _check_path(file: Any) -> None:
    if asyncio._get_running_loop():
        if (files := _service_files()) and _is_in_sr(file, is_agent=_is_agent(files)):
            _report("access to an SR on the event loop; use in_sr_thread")
    elif (submitter := _submitter.get()) and _is_in_sr(file, is_agent=True):
        _report(f"access to an SR in a shared thread pool; use in_sr_thread at {submitter}")


def _check_wait(what: str) -> None:
    if asyncio._get_running_loop() and _service_files():
        _report(f"{what} on the event loop")


def _check_process_start(_program: object) -> None:
    if asyncio._get_running_loop() and _is_agent(_service_files()):
        _report("the start of a process on the agent's event loop; use start_process")


def _project_frames() -> list[tuple[str, FrameType]]:
    """Return the callers in the repository with their relative paths, innermost first."""
    return [
        (file.removeprefix(ROOT), frame)
        for frame, _ in traceback.walk_stack(sys._getframe(2))
        if (file := frame.f_code.co_filename).startswith(ROOT)
        and file != __file__
        and "site-packages" not in file
    ]


def _service_files() -> list[str]:
    """Return the callers' files if a service's coroutine or callback makes the call, or else [].

    A test may call blocking functions from its own coroutines and fakes.
    """
    files, is_coroutine = list[str](), False
    if threading.current_thread() is not threading.main_thread():
        return []
    for file, frame in _project_frames():
        if file == SERVICE_LOOP:
            return files
        if frame.f_code.co_name in ALLOWED or file.startswith(CLIENTS):
            return []
        if not is_coroutine and file.startswith(FAKES):
            return []
        files.append(file)
        if frame.f_code.co_flags & (CO_COROUTINE | CO_ASYNC_GENERATOR):
            is_coroutine |= file.startswith(SERVICES)
    return files if is_coroutine and "pytest" in sys.modules else []


def _is_agent(files: list[str]) -> bool:
    return any(file.startswith("host_agent/") for file in files)


def _is_in_sr(file: Any, *, is_agent: bool) -> bool:
    """Return whether a path or a file descriptor refers to an SR or to a file in an SR.

    For the agent, every image counts, because ISO libraries have no marker file.
    """
    try:
        path = _readlink(f"/proc/self/fd/{file}") if isinstance(file, int) else os.fsdecode(file)
        if not path.startswith("/") or path.startswith(("/dev/", "/proc/", "/sys/")):
            # The node of a volume is local, so only I/O through a descriptor waits for the SR.
            return isinstance(file, int) and path.startswith("/dev/dm-")
        directories = (path.rsplit("/", depth)[0] for depth in range(3))
        return (is_agent and path.endswith(_IMAGE_SUFFIXES)) or any(
            _access(f"{directory}/.vmpool-sr", os.F_OK) for directory in directories
        )
    except OSError, TypeError, ValueError:
        return False


def _report(what: str) -> None:
    stack = (f"  {file}:{x.f_lineno} in {x.f_code.co_name}\n" for file, x in _project_frames()[:6])
    if (text := f"{what}\n{''.join(stack)}") not in _reported:
        _reported.add(text)
        with suppress(OSError), open(_report_file, "a", encoding="utf-8") as report:
            report.write(text)
