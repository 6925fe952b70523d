"""A complete pool for a test: the real `vmpool up`, with the XenAPI SDK as its client.

This module starts the pool on free ports, waits until it is ready, provides sessions and process
IDs, and reliably stops it. The output of a failed test includes the end of each service log.

All calls are synchronous and have a timeout, so use `asyncio.to_thread` from a coroutine. No
process of the pool outlives the `with` block, even if the test or the pool dies.
"""

import http.client
import json
import os
import signal
import subprocess
import threading
import time
import xmlrpc.client
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import XenAPI

from pool_master.core.api.classes import method_table
from tests.support.failure_logs import (
    register_logs,
    release_logs,
    tails_of,
)
from tests.support.forked import ForkedProcess, fork_vmpool
from tests.support.parallel import free_port
from tests.support.refusals import assert_documented
from vmpool.machine.config.machine_files import AGENT, MASTER, NATS

# Long enough for a machine that is ten times slower than usual.
WAIT_TIMEOUT_S: Final = 300.0
POLL_INTERVAL_MIN_S: Final = 0.02
POLL_INTERVAL_MAX_S: Final = 0.1
# No test makes a host of this pool fail, so a host must not be declared dead just because a busy
# machine delays its lease renewal or restart. Tests of host failures use `RunningCluster`, which
# has production timeouts.
LONG_TIMEOUTS: Final = {
    "VMPOOL_MASTER_HEARTBEAT_S": "20",
    "VMPOOL_MASTER_AUTHORITY_S": "60",
    "VMPOOL_AGENT_FIRST_LEASE_S": "60",
}
# The errors that a client sees while a master stops or starts. They include truncated responses and
# plain HTTP errors.
MASTER_UNAVAILABLE_ERRORS: Final = (
    OSError,
    XenAPI.Failure,
    http.client.HTTPException,
    xmlrpc.client.Error,
)
_PROC: Final = Path("/proc")

Process = ForkedProcess | subprocess.Popen[bytes]


def until[T](
    condition: Callable[[], T],
    *,
    what: str,
    timeout_s: float = WAIT_TIMEOUT_S,
    interval_min_s: float = POLL_INTERVAL_MIN_S,
    interval_max_s: float = POLL_INTERVAL_MAX_S,
) -> T:
    """Poll `condition` until it returns a true value, and return that value.

    The polling interval grows with the time waited, so that polling does not starve the pool.

    Args:
        what: Describes the awaited condition, for the failure message.

    Raises:
        AssertionError: The condition is still false after `timeout_s`.
    """
    started_at = time.monotonic()
    while not (found := condition()):
        waited_s = time.monotonic() - started_at
        assert waited_s < timeout_s, f"timed out after {timeout_s:.0f} s waiting until {what}"
        time.sleep(max(interval_min_s, min(interval_max_s, waited_s / 20)))
    return found


@contextmanager
def polling_in_background(action: Callable[[], object], *, pause_s: float) -> Iterator[None]:
    """Call `action` in a background thread during the block, with `pause_s` before each call.

    An exception stops the calls, and is raised again after the block.
    """
    should_stop = threading.Event()

    def work() -> None:
        while not should_stop.wait(pause_s):
            action()

    with ThreadPoolExecutor(1) as thread:
        working = thread.submit(work)
        try:
            yield
        finally:
            should_stop.set()
        working.result()


def refusal(call: Callable[..., Any], *parameters: Any) -> list[str]:
    """Make a call that must fail, and return its XenAPI error code and parameters."""
    try:
        value = call(*parameters)
    except XenAPI.Failure as failure:
        return [str(word) for word in failure.details]
    raise AssertionError(f"the call should have failed, but returned {value!r}")


class _Session(XenAPI.Session):  # type: ignore[misc]
    """A XenAPI SDK session that asserts that every error is documented in docs/api."""

    def xenapi_request(self, methodname: str, params: tuple[Any, ...]) -> Any:
        try:
            return super().xenapi_request(methodname, params)
        except XenAPI.Failure as failure:
            method = methodname.removeprefix("Async.")
            if method in method_table():
                assert_documented(method, failure.details[0])
            raise


class RunningPool:
    """A `vmpool up` process and its data directory, which persists across `restart`."""

    def __init__(
        self, data: Path, *, hosts: int, hypervisor: str, name: str = "vmpool", masters: int = 1
    ) -> None:
        self.data = data
        self.masters = masters
        self.name = name
        self.hosts = hosts
        self.hypervisor = hypervisor
        self.server = ""
        self.user = ""
        self._process: Process | None = None

    @property
    def password(self) -> str:
        """The password that `vmpool up` has generated."""
        return (self.data / "password").read_text().strip()

    @property
    def pid(self) -> int:
        """The process ID of `vmpool up` itself."""
        assert self._process is not None, "the pool is stopped"
        return self._process.pid

    @property
    def pids(self) -> dict[str, int]:
        """The process IDs of the running services, by name: master, nats, host1, host2..."""
        config_files = {
            "master": self.data / "master" / MASTER,
            "nats": self.data / "master" / NATS,
        }
        for number in range(1, self.hosts + 1):
            config_files[f"host{number}"] = self.data / f"host{number}" / AGENT
        commands = _command_lines()
        return {
            name: pid
            for name, marker in config_files.items()
            for pid, words in commands.items()
            if str(marker) in words
        }

    def start(self) -> None:
        """Start the pool, and wait until the API responds and every host is live."""
        assert self._process is None, "the pool is already running"
        ready = self.data / "ready.json"
        ready.unlink(missing_ok=True)
        self.data.mkdir(parents=True, exist_ok=True)
        for port_file in (self.data / "port", self.data / "nats-port"):
            if not port_file.exists():
                port_file.write_text(str(free_port()))
        register_logs(self.data, self.logs)
        self._process = self._spawn(self._argv(ready), {**os.environ, **LONG_TIMEOUTS})
        until(
            lambda: ready.exists() or self._has_ended(),
            what="the pool is ready",
        )
        assert ready.exists(), (
            f"vmpool up exited with code {self._process.poll()} before it was ready"
        )
        details = json.loads(ready.read_text())
        self.server, self.user = details["server"], details["user"]
        if self.masters > 1:
            self.server = json.loads((self.data / "leader.json").read_text())["server"]

    def stop(self) -> int:
        """Stop the pool with SIGTERM, and return the exit code; 0 if it was already stopped.

        Raises:
            AssertionError: The pool does not stop in time, or leaves processes behind. These are
                killed in either case.
        """
        process, self._process = self._process, None
        if process is None:
            return 0
        process.terminate()
        try:
            code = process.wait(WAIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise AssertionError(f"vmpool up did not stop within {WAIT_TIMEOUT_S:.0f} s") from None
        finally:
            left = kill_processes_naming(self.data)
            release_logs(self.logs)
        assert not left, f"vmpool up left processes behind: {left}"
        return code

    def kill_all(self) -> None:
        """Kill all remaining processes of the pool. This does nothing after `stop`."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()
            kill_processes_naming(self.data)
        release_logs(self.logs)

    def restart(self) -> None:
        """Stop the pool, and start it again with the same data directory."""
        assert self.stop() == 0
        self.start()

    def kill(self, part: str, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal to one service of the pool: master, nats, host1, host2..."""
        os.kill(self.pids[part], number)

    @contextmanager
    def session(self) -> Iterator[Any]:
        """Log in with the XenAPI SDK, and yield the session's `xenapi` proxy."""
        session = _Session(self.server, ignore_ssl=True)
        try:
            session.xenapi.login_with_password(self.user, self.password, "2.21", "vmpool-tests")
            yield session.xenapi
        finally:
            # The SDK would close its connection only on garbage collection, which causes a
            # ResourceWarning.
            session("close")()

    @contextmanager
    def session_after_restart(self, timeout_s: float = WAIT_TIMEOUT_S) -> Iterator[Any]:
        """Wait until the master accepts logins, and then yield a session as `session` does."""
        until(self._accepts_logins, what="a master accepts logins", timeout_s=timeout_s)
        with self.session() as session:
            yield session

    def call(self, method: str, *parameters: Any) -> Any:
        """Make one XML-RPC call with exactly these parameters, and return its value.

        This bypasses the SDK, which would log in again automatically.

        Raises:
            XenAPI.Failure: The call has failed.
        """
        with xmlrpc.client.ServerProxy(self.server, allow_none=True) as server:
            response: Any = getattr(server, method)(*parameters)
        if response["Status"] != "Success":
            raise XenAPI.Failure(response["ErrorDescription"])
        return response["Value"]

    def log_in(self) -> str:
        """Return the reference of a new session, for `call`."""
        return str(self.call("session.login_with_password", self.user, self.password))

    def logs(self) -> str:
        """Return the end of each service log."""
        return tails_of([self.data / "up.log", *sorted((self.data / "logs").glob("*.log"))])

    def _spawn(self, words: list[str], environment: dict[str, str]) -> Process:
        files = [os.devnull, *(2 * [str(self.data / "up.log")])]
        return fork_vmpool(words, environment=environment, files=files)

    def _argv(self, ready: Path) -> list[str]:
        options = [
            *("--hosts", str(self.hosts)),
            *(("--masters", str(self.masters)) if self.masters > 1 else ()),
            *("--hypervisor", self.hypervisor),
            *("--data", str(self.data)),
            *("--listen", "127.0.0.1:0"),
            *("--pool", self.name),
            *("--ready-file", str(ready)),
        ]
        return ["up", *options]

    def _accepts_logins(self) -> bool:
        try:
            self.call("session.logout", self.log_in())
        except MASTER_UNAVAILABLE_ERRORS:
            return False
        return True

    def _has_ended(self) -> bool:
        return self._process is not None and self._process.poll() is not None


@contextmanager
def running_pool(
    tmp_path: Path,
    *,
    hosts: int = 3,
    hypervisor: str = "simulated",
    name: str = "vmpool",
    masters: int = 1,
) -> Iterator[RunningPool]:
    """Run a pool in a directory below `tmp_path` during the block."""
    pool = RunningPool(
        tmp_path / "pool", hosts=hosts, hypervisor=hypervisor, name=name, masters=masters
    )
    try:
        pool.start()
        yield pool
        pool.stop()
    finally:
        pool.kill_all()


def processes_naming(directory: Path) -> dict[int, list[str]]:
    """Return the command lines, by PID, that have an argument at or below `directory`."""
    inside = f"{directory}/"
    return {
        pid: words
        for pid, words in _command_lines().items()
        if any(f"{word}/".startswith(inside) for word in words)
    }


def kill_processes_naming(directory: Path) -> dict[int, list[str]]:
    """Kill the processes that `processes_naming` finds, and return their command lines by PID."""
    found = processes_naming(directory)
    for pid in found:
        with suppress(ProcessLookupError):  # for example a watchdog, which exits after its agent
            os.kill(pid, signal.SIGKILL)
    return found


def _command_lines() -> dict[int, list[str]]:
    """Return the command lines of all other processes on this machine, by PID."""
    found = {}
    for entry in _PROC.iterdir():
        if entry.name.isdecimal() and int(entry.name) != os.getpid():
            try:
                found[int(entry.name)] = (entry / "cmdline").read_text(errors="replace").split("\0")
            except OSError:
                continue  # the process has exited
    return found
