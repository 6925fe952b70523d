"""Runs a template's post-install script (`other_config["postinstall"]`) on new disks.

Only executables that the host's administrator has placed in one directory can run. A script has a
time limit and does not inherit the agent's environment. The end of its output is captured, and
processes that it leaves behind are killed. A script is also killed when the agent exits, because
the next agent recreates the disks.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from subprocess import Popen
from typing import Final

import anyio
import structlog

from shared.images.control import CommandControl
from shared.process.background import kill_process, start_process, wait_for_exit
from shared.process.launcher_client import spawn
from shared.protocol.storage import DiskSpec, PostInstall
from shared.xenapi.errors import OperationNotAllowed, XapiHookFailed

OUTPUT_BYTES_MAX: Final = 2_000
_POLL_INTERVAL_S: Final = 0.5
_PIPE_BYTES: Final = 65_536
_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# A shell wrapper that runs a program together with a monitor process. The monitor kills the process
# group when standard input closes, which happens when the agent exits. It is not a child of the
# program, because the program may wait for all of its children.
_KILL_WITH_AGENT: Final = """
exec 3<&0 </dev/null
( ( read -r _; kill -KILL 0 ) <&3 & )
exec "$0" 3<&-
"""

log = structlog.get_logger(__name__)


class PostInstallScripts:
    """The post-install scripts in `directory`, each limited to `timeout_s` seconds.

    If `directory` is "", the host runs no scripts.
    """

    def __init__(self, directory: str, *, timeout_s: float) -> None:
        self._directory = directory
        self._timeout_s = timeout_s

    def find(self, script: str) -> Path:
        """Resolve a script's name or path to an executable file in the script directory.

        Raises:
            OperationNotAllowed: there is no such executable, or no directory is configured.
        """
        if not self._directory:
            raise OperationNotAllowed(
                "post-install scripts are disabled on this host: set postinstall_directory in its "
                "agent's configuration"
            )
        if not script.isprintable():
            raise OperationNotAllowed(f"{script!r} is not a valid script name")
        directory = Path(self._directory).resolve()
        # Resolve symbolic links, which could point to a location that other users can write to.
        path = (directory / script).resolve()
        if not (path.is_relative_to(directory) and path.is_file() and os.access(path, os.X_OK)):
            raise OperationNotAllowed(
                f"{script} is not an executable file in {directory} on this host"
            )
        return path

    async def run(
        self, request: PostInstall, specs: tuple[DiskSpec, ...], control: CommandControl
    ) -> None:
        """Run the script on the disks in `specs`, and wait until it exits.

        The script receives the disks' paths in its environment (see `script_environment`).
        Afterwards its whole process group is killed, and its exit code and the end of its output
        are logged.

        Raises:
            OperationNotAllowed: the script is not in the script directory.
            Cancelled: the command was cancelled.
            XapiHookFailed: the script failed, or exceeded the time limit.
        """
        executable = self.find(request.script)
        with _capture_output() as (write_end, output), _liveness_pipe() as liveness_pipe:
            start = partial(
                spawn,
                ("/bin/sh", "-c", _KILL_WITH_AGENT, executable),
                cwd=executable.parent,
                env={"PATH": _PATH, **script_environment(request, specs)},
                stdin=liveness_pipe,
                stdout=write_end,
                stderr=write_end,
                start_new_session=True,
            )
            process = await start_process(start)
            reason = "the script failed"
            try:
                async with asyncio.timeout(self._timeout_s):
                    await _wait_for_exit(process, control)
            except TimeoutError:
                reason = f"the script timed out after {self._timeout_s:g} s"
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await kill_process(process)
        code = -signal.SIGKILL if process.returncode is None else process.returncode
        text = output.decode(errors="replace").strip()
        log.info(
            "post_install.ended", script=str(executable), vm=request.vm, code=code, output=text
        )
        if code != 0:
            raise XapiHookFailed(request.script, reason, text, str(code))


def script_environment(request: PostInstall, specs: tuple[DiskSpec, ...]) -> dict[str, str]:
    """Return the script's environment: `vm`, `disk_<device>` and `disk_<device>_format`.

    `disk_<device>` is the path of a disk. `specs` must be in the order of `request.devices`.
    """
    variables = {"vm": request.vm}
    for device, spec in zip(request.devices, specs, strict=True):
        location = spec.storage.location
        variables |= {
            f"disk_{device}": f"{location}/{spec.name}",
            f"disk_{device}_format": spec.format,
        }
    return variables


async def _wait_for_exit(process: Popen[bytes], control: CommandControl) -> None:
    """Wait for the process to exit, and raise `Cancelled` if the command is cancelled."""
    while process.returncode is None:
        control.check()
        with anyio.move_on_after(_POLL_INTERVAL_S):
            await wait_for_exit(process)


@contextlib.contextmanager
def _liveness_pipe() -> Iterator[int]:
    """Yield a pipe's read end, which reaches EOF when the block or this process ends."""
    read_end, write_end = os.pipe()
    try:
        yield read_end
    finally:
        os.close(write_end)
        os.close(read_end)


@contextlib.contextmanager
def _capture_output() -> Iterator[tuple[int, bytearray]]:
    """Yield a pipe's write end, and a buffer with the last OUTPUT_BYTES_MAX of output.

    The buffer is complete after the block has exited. asyncio's own pipes are unsuitable, because
    they would also wait for processes that the script has left behind.
    """
    loop, output = asyncio.get_running_loop(), bytearray()
    read_end, write_end = os.pipe()
    os.set_blocking(read_end, False)

    def read_output() -> None:
        with contextlib.suppress(BlockingIOError):
            output.extend(os.read(read_end, _PIPE_BYTES))
            del output[:-OUTPUT_BYTES_MAX]

    loop.add_reader(read_end, read_output)
    try:
        yield write_end, output
    finally:
        loop.remove_reader(read_end)
        read_output()
        os.close(write_end)
        os.close(read_end)
