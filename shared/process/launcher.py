"""The launcher, a small process that starts programs for the agent.

Problem: a child inherits the open files of its parent, and closes them before or during its exec.
Closing a file on NFS or FUSE waits for the server. While the agent has one file open on a stalled
SR, no program that it forks can start.

Mechanism: the launcher is started before any SR is accessed, and has no such files. It creates each
child with CLONE_PARENT, so the child's parent is the agent. The agent waits for the child and
signals it as if it had forked the child itself.

Safety: the launcher keeps no state and waits only for requests, because each child prepares itself.
The agent can therefore replace a launcher that has died. The new one is forked by the agent, and
cannot start while the agent has a file open on a stalled SR. The launcher exits with the agent.

A request is one byte on standard input, with the descriptors of a new socket and of the child's
files. On that socket, the launcher responds with the PID, the agent sends the `Settings`, and the
child either reports an error or closes the socket with its exec. launcher_client.py is the other
side. This file runs without the package, and imports only the standard library.

A fork server would have to relay exit codes, and its death would end the tools. The launcher
supports x86-64 and arm64, and elsewhere the agent forks. If the launcher and the watchdog both die
during a stall, the host stops renewing its lease.

See docs/design/host-health.md#stalled-storage.
"""

import contextlib
import ctypes
import errno
import fcntl
import marshal
import os
import signal
import socket
import struct
from typing import Final, NamedTuple, NoReturn

# The number of the system call `clone`, or None on other architectures.
SYS_CLONE: Final = {"x86_64": 56, "aarch64": 220}.get(os.uname().machine)
# A PID, or a negated errno.
PID: Final = struct.Struct("i")

_CLONE_PARENT: Final = 0x8000
_NO_NEW_PRIVILEGES: Final = 38
_SYS_LANDLOCK_RESTRICT_SELF: Final = 446
# The kernel's limit for one message.
_DESCRIPTORS_MAX: Final = 253
# Unlike CDLL, PyDLL keeps the global interpreter lock, as a fork must.
_libc: Final = ctypes.PyDLL(None, use_errno=True)


class Settings(NamedTuple):
    """How a child prepares itself.

    Attributes:
        numbers: the number in the child of each descriptor of the request. A further descriptor is
            a Landlock ruleset.
        umask: -1 keeps the umask.
    """

    argv: list[bytes]
    environment: dict[bytes, bytes]
    directory: bytes | None
    numbers: list[int]
    umask: int
    has_own_session: bool


def main() -> None:
    """Create a child for each request, until the agent closes standard input."""
    # A signal to the agent's process group must not end the launcher before the agent.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    os.get_exec_path()  # This imports a module, which each child would otherwise have to do.
    requests = socket.socket(fileno=0)
    while descriptors := socket.recv_fds(requests, 1, _DESCRIPTORS_MAX)[1]:
        pid = _libc.syscall(SYS_CLONE, ctypes.c_long(_CLONE_PARENT | signal.SIGCHLD), *[None] * 4)
        if pid == 0:
            _run_child(descriptors[0], descriptors[1:])
        with contextlib.suppress(OSError):  # The agent no longer waits for this child.
            os.write(descriptors[0], PID.pack(pid if pid > 0 else -ctypes.get_errno()))
        for descriptor in descriptors:
            os.close(descriptor)


def _run_child(channel: int, descriptors: list[int]) -> NoReturn:
    """Read the settings and execute the program, or report (errno, path) and exit."""
    try:
        with open(channel, "rb", closefd=False) as stream:
            settings = Settings(*marshal.loads(stream.read()))  # noqa: S302 - from the agent
        # Move all descriptors out of the way, so that none is overwritten below.
        unused = max(settings.numbers) + 1
        channel, *descriptors = [_move(each, unused) for each in (channel, *descriptors)]
        _prepare_child(settings, descriptors)
        try:
            os.execvpe(settings.argv[0], settings.argv, settings.environment)  # noqa: S606
        except OSError as error:
            raise OSError(error.errno, "", settings.argv[0]) from None
    except OSError as error:
        os.write(channel, marshal.dumps((error.errno, error.filename)))
    except ValueError:  # An argument or a variable contains a null byte.
        os.write(channel, marshal.dumps((errno.EINVAL, None)))
    finally:
        os._exit(255)


def _move(descriptor: int, number_min: int) -> int:
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, number_min)
    os.close(descriptor)
    return moved


def _prepare_child(settings: Settings, descriptors: list[int]) -> None:
    for descriptor, number in zip(descriptors, settings.numbers, strict=False):
        os.dup2(descriptor, number)
    if settings.directory is not None:
        os.chdir(settings.directory)
    if settings.umask >= 0:
        os.umask(settings.umask)
    if settings.has_own_session:
        os.setsid()
    for ruleset in descriptors[len(settings.numbers) :]:
        enforce_ruleset(ruleset)
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def enforce_ruleset(ruleset: int) -> None:
    """Restrict this thread and its future children permanently with a Landlock ruleset.

    Raises:
        OSError: The ruleset cannot be enforced.
    """
    if (
        _libc.prctl(_NO_NEW_PRIVILEGES, 1, 0, 0, 0) < 0
        or _libc.syscall(_SYS_LANDLOCK_RESTRICT_SELF, ruleset, 0) < 0
    ):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


if __name__ == "__main__":
    main()
