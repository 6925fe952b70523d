"""Starts programs, through the launcher if this process uses one. See launcher.py for the reason."""

import contextlib
import marshal
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Thread
from typing import Any, Final

from shared.process import launcher
from shared.process.launcher import PID, Settings

# The launcher performs no I/O, so it responds immediately unless it was stopped or swapped out.
RESPONSE_TIMEOUT_S: Final = 10.0
_ATTEMPTS_MAX: Final = 2

Argv = Sequence[str | Path]


def spawn(argv: Argv, **options: Any) -> subprocess.Popen[Any]:
    """Start a program like `subprocess.Popen`. The call blocks, so it must run in a thread.

    `options` may be the streams and their encoding, `cwd`, `env`, `pass_fds`, `umask` and
    `start_new_session`.

    Raises:
        OSError: The program cannot be started.
    """
    if LAUNCHER.is_enabled:
        return LaunchedProcess(argv, **options)
    return subprocess.Popen(argv, **options)  # noqa: S603 - no shell


class LauncherClient:
    """The connection to this process's launcher. A launcher that dies or hangs is replaced."""

    def __init__(self) -> None:
        self.is_enabled = False
        self.pid = 0
        self._requests: socket.socket | None = None
        # This thread is the parent of all children, and lives as long as the process. A child
        # receives its parent-death signal when its parent thread exits.
        self._thread = ThreadPoolExecutor(1, "launcher")

    def enable(self) -> None:
        """Start the launcher, and use it from now on. Call this before any SR is accessed.

        Nothing is done on an architecture that the launcher does not support.

        Raises:
            OSError: The launcher cannot be started.
        """
        if launcher.SYS_CLONE is not None:
            self._thread.submit(self._connect, None).result()
            self.is_enabled = True

    def create_child(self, descriptors: Sequence[int]) -> tuple[int, socket.socket]:
        """Return the PID of a new child, and the socket on which it waits for its settings.

        Raises:
            OSError: No child can be created, or a new launcher does not respond either.
        """
        failed = None
        for _ in range(_ATTEMPTS_MAX):
            requests = self._thread.submit(self._connect, failed).result()
            channel, other_end = socket.socketpair()
            with contextlib.ExitStack() as opened:
                opened.enter_context(channel).settimeout(RESPONSE_TIMEOUT_S)
                response = b""
                with contextlib.suppress(ConnectionError, TimeoutError):
                    with other_end:
                        socket.send_fds(requests, [b"."], [other_end.fileno(), *descriptors])
                    response = channel.recv(PID.size)
                if response:
                    (pid,) = PID.unpack(response)
                    if pid < 0:
                        raise OSError(-pid, os.strerror(-pid))
                    channel.settimeout(None)
                    opened.pop_all()
                    return pid, channel
            failed = requests
        raise TimeoutError("the process that starts programs does not respond")

    def _connect(self, failed: socket.socket | None) -> socket.socket:
        """Return the socket for requests. A new launcher is started if that socket has `failed`."""
        if self._requests is not None and self._requests is not failed:
            return self._requests
        if self._requests is not None:
            # Other threads may still use the socket, so it is not closed here.
            self._requests = None
            os.kill(self.pid, signal.SIGKILL)
            # The exit can wait for stalled storage.
            Thread(target=os.waitpid, args=(self.pid, 0), name="reaper", daemon=True).start()
        requests, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with other_end:
            requests.settimeout(RESPONSE_TIMEOUT_S)
            self.pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-I", "-S", "-B", launcher.__file__],
                os.environ,
                file_actions=[(os.POSIX_SPAWN_DUP2, other_end.fileno(), 0)],
            )
        self._requests = requests
        return requests


LAUNCHER: Final = LauncherClient()


class LaunchedProcess(subprocess.Popen[Any]):
    """A `Popen` whose child is created by the launcher.

    `ruleset` is the descriptor of a Landlock ruleset for the child, or -1 for none.
    """

    def __init__(
        self,
        argv: Argv,
        *,
        cwd: str | Path | None = None,
        env: dict[str, str] | None = None,
        pass_fds: Sequence[int] = (),
        umask: int = -1,
        start_new_session: bool = False,
        ruleset: int = -1,
        **streams: Any,
    ) -> None:
        assert streams.keys() <= {"stdin", "stdout", "stderr", "text", "errors"}, streams
        variables = dict(os.environ) if env is None else env
        self._settings = Settings(
            argv=[os.fsencode(word) for word in argv],
            environment={os.fsencode(name): os.fsencode(x) for name, x in variables.items()},
            directory=None if cwd is None else os.fsencode(cwd),
            numbers=[0, 1, 2, *pass_fds],
            umask=umask,
            has_own_session=start_new_session,
        )
        self._other_descriptors = [*pass_fds, *([ruleset] if ruleset >= 0 else ())]
        super().__init__(argv, **streams)

    def _execute_child(self, *arguments: Any) -> None:
        """Replace the private method in which `Popen` forks."""
        sys.audit("subprocess.Popen", self._settings.argv[0], self.args, None, None)
        stdin, _, _, stdout, _, stderr = pipes = arguments[10:16]
        streams = [x if x >= 0 else own for own, x in enumerate((stdin, stdout, stderr))]
        self.pid, channel = LAUNCHER.create_child([*streams, *self._other_descriptors])
        self._child_created, failure = True, b""
        # If the child is killed before its exec, its exit code shows that.
        with channel, channel.makefile("rb") as stream, contextlib.suppress(ConnectionError):
            channel.sendall(marshal.dumps(tuple(self._settings)))
            channel.shutdown(socket.SHUT_WR)
            failure = stream.read()
        if failure:
            self.wait()
            number, path = marshal.loads(failure)  # noqa: S302 - from the child, before its exec
            raise OSError(number, os.strerror(number), *([os.fsdecode(path)] if path else ()))
        self._close_pipe_fds(*pipes)  # type: ignore[attr-defined]
