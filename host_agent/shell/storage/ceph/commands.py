"""Runs Ceph's `rbd` and `ceph` tools on the pool of an SR, in a sandbox and with a timeout.

librbd waits forever for a cluster that is unreachable or full, so it never runs in the agent's
process. The key is passed in anonymous memory, and /etc/ceph is not read. `rbd` exits with an errno,
on which all decisions are based. A command that was killed may have done a part of its work.
"""

import asyncio
import base64
import errno
import json
import os
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from subprocess import DEVNULL, Popen
from typing import IO, Any, Final

import structlog

from host_agent.core.domains.ceph_pools import ceph_config
from shared.images.control import CommandControl, sr_full_error
from shared.images.qemu_img import tool_environment
from shared.process.background import start_process, wait_for_exit
from shared.process.descriptors import memfd_create
from shared.protocol.storage import StorageConfig
from shared.untrusted.sandbox import start_sandboxed
from shared.xenapi.errors import SrBackendFailure

COMMAND_TIMEOUT_S: Final = 60.0
CONNECT_TIMEOUT_S: Final = 15
SCRIPT_TIMEOUT_S: Final = 40.0
# The interpreter for which the package ceph-common installs the bindings.
SYSTEM_PYTHON: Final = "/usr/bin/python3"
# Ceph makes writers wait while a pool is full, so a slow command is checked for that cause.
FULL_CHECK_INTERVAL_S: Final = 5.0
_COMMANDS_THAT_NEED_SPACE: Final = ("create ", "clone ", "flatten ", "resize ", "snap create ")
_CANCEL_POLL_INTERVAL_S: Final = 0.2
_REASON_CHARACTERS_MAX: Final = 500
_CRASH_CODES: Final = (-signal.SIGABRT, -signal.SIGSEGV)

log = structlog.get_logger(__name__)


class RbdError(SrBackendFailure):
    """SR_BACKEND_FAILURE [errno, "", reason]: `rbd` has failed, with ETIMEDOUT if it was killed."""

    def __init__(self, number: int, reason: str) -> None:
        super().__init__(str(number), "", reason)
        self.errno = number


@contextmanager
def ignoring(*numbers: int) -> Iterator[None]:
    """Suppress an `RbdError` that has one of these errnos."""
    try:
        yield
    except RbdError as error:
        if error.errno not in numbers:
            raise


@dataclass(frozen=True, slots=True)
class Rbd:
    """The `rbd` tool for one SR. Images are named without their pool, as IMAGE or IMAGE@SNAPSHOT."""

    storage: StorageConfig
    key: bytes = field(default=b"", repr=False)

    @property
    def pool(self) -> str:
        """The name of the Ceph pool."""
        return ceph_config(self.storage).pool

    async def run(
        self,
        *arguments: str,
        timeout_s: float | None = None,
        control: CommandControl | None = None,
    ) -> bytes:
        """Run a command, and return its output. The default timeout is COMMAND_TIMEOUT_S.

        Raises:
            RbdError: The command has failed or timed out, or `rbd` is not installed.
            SrFull: The pool is full, or has reached its quota.
            Cancelled: `control` was cancelled. The process has exited.
        """
        needs_space = " ".join(arguments).startswith(_COMMANDS_THAT_NEED_SPACE)
        wait = partial(
            _wait,
            timeout_s=timeout_s or COMMAND_TIMEOUT_S,
            control=control,
            if_slow=self.assert_not_full if needs_space else None,
        )
        # Such clones need no protected snapshot, whatever clients the cluster still admits.
        options = (f"--rbd-default-pool={self.pool}", "--rbd-default-clone-format=2")
        return await self._execute(("rbd", *options), arguments, wait)

    async def query(self, *arguments: str, timeout_s: float | None = None) -> Any:
        """Run a read-only command as `run` does, and return its output as parsed JSON.

        The command is repeated once if it crashes, as `rbd du` of Ceph 18 can.
        """
        run = partial(self.run, *arguments, "--format=json", timeout_s=timeout_s)
        with ignoring(*_CRASH_CODES):
            return json.loads(await run())
        return json.loads(await run())

    async def query_cluster(self, *arguments: str) -> Any:
        """Run a command of the `ceph` tool, and return its output as parsed JSON, or None."""
        wait = partial(_wait, timeout_s=2 * CONNECT_TIMEOUT_S, control=None)
        output = await self._execute(("ceph", "--format=json"), arguments, wait)
        return json.loads(output.strip() or b"null")

    async def run_script(self, script: Path, name: str, request: object) -> Any:
        """Run a script that uses Ceph's Python bindings, and return its output as parsed JSON.

        The script's arguments are Ceph's options, `name`, and a file with `request` in JSON.
        """
        wait = partial(_wait, timeout_s=SCRIPT_TIMEOUT_S, control=None)
        with _memory_file() as file:
            file.write(json.dumps(request).encode())
            arguments = (name, f"/proc/self/fd/{file.fileno()}")
            program = (SYSTEM_PYTHON, "-I", str(script))
            return json.loads(await self._execute(program, arguments, wait, (file.fileno(),)))

    def start_script(self, script: Path, name: str, request: object, stream: int) -> Popen[bytes]:
        """Start a script like `run_script`, with the descriptor `stream` as its input and output."""
        with _memory_file() as key, _memory_file() as file:
            key.write(base64.b64encode(self.key))
            file.write(json.dumps(request).encode())
            fds = (key.fileno(), file.fileno())
            key_path, path = (f"/proc/self/fd/{fd}" for fd in fds)
            argv = (SYSTEM_PYTHON, "-I", str(script), *self._options(key_path), name, path)
            files: dict[str, Any] = {
                "stdin": stream,
                "stdout": stream,
                "stderr": DEVNULL,
                "pass_fds": fds,
            }
            return start_sandboxed(argv, (), env=tool_environment(), **files)

    async def assert_not_full(self) -> None:
        """Raise SrFull if Ceph blocks writes to the pool, because of a full OSD or a quota."""
        with suppress(RbdError):  # The writer itself reports a failing cluster.
            for pool in await self.query_cluster("osd", "pool", "ls", "detail"):
                if pool["pool_name"] == self.pool and "full" in pool["flags_names"].split(","):
                    raise sr_full_error(0, 0)

    async def _execute(
        self,
        program: tuple[str, ...],
        arguments: tuple[str, ...],
        wait: Callable[[Popen[bytes]], Awaitable[int | None]],
        fds: tuple[int, ...] = (),
    ) -> bytes:
        with _memory_file() as key, _memory_file() as stdout, _memory_file() as stderr:
            os.write(key.fileno(), base64.b64encode(self.key))
            argv = (*program, *self._options(f"/proc/self/fd/{key.fileno()}"), *arguments)
            files: dict[str, Any] = {
                "stdout": stdout,
                "env": tool_environment(),
                "stderr": stderr,
                "pass_fds": (key.fileno(), *fds),
            }
            code = await wait(await start_process(partial(start_sandboxed, argv, (), **files)))
            output, reason = _read(stdout), _read(stderr).decode(errors="replace").strip()
        if code == 0:
            return output
        if code in {errno.ENOSPC, errno.EDQUOT}:
            raise sr_full_error(0, 0)
        code = errno.ETIMEDOUT if code is None else code
        # The `ceph` tool exits with 1 for many causes, and not only for EPERM.
        advice = self._advice(code, arguments[0]) if program[0] == "rbd" or code != 1 else ""
        where = f"{program[0]} {arguments[0]} in {self.storage.location}"
        if code in _CRASH_CODES:
            # The cause comes first, and is followed by a dump of recent events.
            reason = reason[:_REASON_CHARACTERS_MAX]
            log.warning("ceph.tool_crashed", command=where, why=reason)
        raise RbdError(code, f"{where}: {advice or reason[-_REASON_CHARACTERS_MAX:]}")

    def _advice(self, code: int, command: str) -> str:
        """Return the cause and remedy for an exit code, or "" if the tool's own text is better."""
        access = ceph_config(self.storage).network_access
        user, monitors = f"client.{access.user}", ", ".join(access.hosts)
        osd_capability = f"osd 'profile rbd pool={self.pool}'"
        advice = {
            errno.EACCES: f"Ceph has rejected the login of {user}; compare the key with "
            f"`ceph auth get {user}`, which must also list the capability mon 'profile rbd'",
            errno.EPERM: f"{user} lacks a capability; it needs mon 'profile rbd' and "
            f"{osd_capability}",
            errno.ETIMEDOUT: f"Ceph did not respond in time; check that this host reaches the "
            f"monitors ({monitors}) and the OSDs, and check `ceph status`",
            # The exit code of the sandbox's tools for a missing program.
            127: "the program was not found; install the package ceph-common",
        }
        if command == "ls":  # It names no image, so these errors concern the SR's settings.
            advice |= {
                errno.ENOENT: f"the cluster has no pool {self.pool}; see `ceph osd pool ls`",
                errno.EINVAL: f"the monitors ({monitors}) were not found; check their names",
            }
            if access.user:  # Ceph 18 does not answer a user without a capability for the OSDs.
                advice[errno.ETIMEDOUT] += f"; also check that {user} has {osd_capability}"
            else:  # The error depends on the protocol version that responds first.
                login = "the cluster requires a login; give a user and its key"
                advice |= {errno.EACCES: login, errno.EOPNOTSUPP: login}
        return advice.get(code, "")

    def _options(self, key_file: str) -> list[str]:
        access = ceph_config(self.storage).network_access
        login = [f"--id={access.user}", f"--keyfile={key_file}"]
        return [
            "--conf=/dev/null",
            "--keyring=/dev/null",
            f"--mon-host={','.join(access.hosts)}",
            f"--client-mount-timeout={CONNECT_TIMEOUT_S}",
            *(login if access.user else ["--auth-client-required=none"]),
        ]


async def _wait(
    process: Popen[bytes],
    *,
    timeout_s: float,
    control: CommandControl | None,
    if_slow: Callable[[], Awaitable[None]] | None = None,
) -> int | None:
    """Return the exit code, or None after `timeout_s`. The process never outlives the call."""
    loop = asyncio.get_running_loop()
    deadline, check_at = loop.time() + timeout_s, loop.time() + FULL_CHECK_INTERVAL_S
    try:
        while loop.time() < deadline:
            if control is not None:
                control.check()
            if if_slow is not None and loop.time() >= check_at:
                await if_slow()
                check_at = loop.time() + FULL_CHECK_INTERVAL_S
            with suppress(TimeoutError):
                async with asyncio.timeout(_CANCEL_POLL_INTERVAL_S):
                    return await wait_for_exit(process)
        return None
    finally:
        if process.returncode is None:
            process.kill()
            await wait_for_exit(process)


def _memory_file() -> IO[bytes]:
    return os.fdopen(memfd_create("rbd"), "w+b", buffering=0)


def _read(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()
