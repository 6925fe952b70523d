"""A sandbox for QEMU's tools and vmpool's own parsers, which process untrusted files.

An image can be modified after it was checked, and the tools run as root. A crafted header or
symbolic link could then make a tool open any file on the host, or exhaust its memory.

Landlock therefore lets the process open only the files that it was given, and system files such as
libraries for reading. Other operations, such as deleting files or using the network, are not
restricted. On a kernel without Landlock (before Linux 5.13), the check of the image is the only
protection. The process also has a memory limit, and the OOM killer chooses it before guests.

Without a launcher, each process is started from a thread of its own, because a Landlock restriction
is permanent for the thread and is inherited by its children. The thread lives as long as the
process, because the parent-death signal is sent when the thread exits. Without that signal, a
process left behind by a killed agent would keep its images locked, and no guest could start from
them.
"""

import ctypes
import os
import resource
import shutil
import struct
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path
from resource import RLIMIT_CPU, RLIMIT_DATA
from threading import Thread
from typing import Any, Final

from shared.process.launcher import enforce_ruleset
from shared.process.launcher_client import LAUNCHER, LaunchedProcess

_CREATE_RULESET, _ADD_RULE = 444, 445
_PATH_BENEATH: Final = 1
_WRITE, _READ = 1 << 1, 1 << 2
# Executables, libraries and their configuration, and the files that Ceph needs to find its servers.
_READABLE: Final = (
    *("/usr", "/lib", "/lib64", "/opt", "/nix", "/sys", "/proc/sys", "/dev/urandom"),
    *("/etc/ld.so.cache", "/etc/crypto-policies", "/etc/gcrypt", "/etc/gnutls"),
    *("/etc/ssl/openssl.cnf", "/etc/pki/tls/openssl.cnf"),
    *("/etc/ceph", "/etc/hosts", "/etc/host.conf", "/etc/nsswitch.conf", "/etc/resolv.conf"),
)
# The packages that vmpool's parsers import. Their parent directory may contain anything, so it is
# not readable.
_PACKAGES: Final = ("shared", "host_agent", "pool_master", "vmpool")
_PYTHON_PATHS: Final = (
    *(sys.prefix, sys.base_prefix),
    *(str(Path(__file__).parents[2] / package) for package in _PACKAGES),
)
_DEVICES: Final = Path("/dev")
# qemu-img needs 0.5 GiB for the tables of a 16 TiB image.
MEMORY_BYTES_MAX: Final = 4 << 30
# The CPU time limit for checking an image. A valid image takes minutes; a crafted one could take
# days.
IMAGE_CHECK_CPU_S_MAX: Final = 1_800
# The maximum, so that the OOM killer prefers the sandboxed process even to a guest that has most of
# the machine's memory.
_OOM_SCORE_ADJ: Final = "1000"
# A lower priority than the parent process, which may have a lease to renew.
_NICENESS: Final = 10
_PRLIMIT_FLAGS: Final = {RLIMIT_CPU: "--cpu", RLIMIT_DATA: "--data"}
_libc: Final = ctypes.CDLL(None, use_errno=True)


def start_sandboxed(
    argv: Sequence[str],
    files: Iterable[Path],
    *,
    read_only: Iterable[Path] = (),
    cpu_s_max: int = resource.RLIM_INFINITY,
    memory_bytes_max: int = MEMORY_BYTES_MAX,
    **options: Any,
) -> subprocess.Popen[bytes]:
    """Start a process in the sandbox, and return it without waiting.

    The process receives SIGTERM when its parent exits, provided that setpriv is installed.

    The CPU and memory limits apply from the first instruction of `argv`, provided that prlimit is
    installed. Otherwise they are set just after the start. Both tools are part of util-linux.

    Just after the start, the process also gets a low priority, and the OOM killer prefers it.
    Unless `options` override them, its standard input is /dev/null and its umask is 077. Without
    Landlock, its file access is not restricted.

    Args:
        argv: The command line.
        files: The files and directories that the process may read and write.
        read_only: The files and directories that the process may only read.
        cpu_s_max: The CPU time after which the process receives SIGXCPU.
        memory_bytes_max: The limit of its data segment (RLIMIT_DATA).
        options: As for `spawn`.

    Raises:
        OSError: The sandbox cannot be set up, or the process cannot be started.
    """
    if setpriv := shutil.which("setpriv"):
        # With the master's CAP_SYS_RESOURCE, the process could lift its limits.
        argv = (setpriv, "--pdeathsig", "TERM", "--ambient-caps=-sys_resource", "--", *argv)
    limits = _resource_limits({RLIMIT_CPU: cpu_s_max, RLIMIT_DATA: memory_bytes_max})
    if prlimit := shutil.which("prlimit"):
        flags = (f"{_PRLIMIT_FLAGS[kind]}={soft}:{hard}" for kind, (soft, hard) in limits.items())
        argv = (prlimit, *flags, "--", *argv)
    # New files are private to their owner. libvirt gives a guest's QEMU access to its disks.
    options = {"stdin": subprocess.DEVNULL, "umask": 0o077, **options}
    start = LaunchedProcess if LAUNCHER.is_enabled else _start_from_own_thread
    with _landlock_ruleset(files, read_only) as ruleset:
        process = start(argv, ruleset=ruleset, **options)
    # The restricted thread cannot do this, because it cannot open files in /proc.
    _apply_limits(process.pid, {} if prlimit else limits)
    return process


def _start_from_own_thread(
    argv: Sequence[str], *, ruleset: int, **options: Any
) -> subprocess.Popen[bytes]:
    """Start a process from a new thread, which is restricted by `ruleset` unless that is -1."""
    started: Future[subprocess.Popen[bytes]] = Future()

    def start() -> None:
        try:
            if ruleset >= 0:
                enforce_ruleset(ruleset)
            process = subprocess.Popen(argv, **options)  # noqa: S603
        except (OSError, ValueError) as error:
            started.set_exception(error)
            return
        started.set_result(process)
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)

    Thread(target=start, name="sandbox", daemon=True).start()
    return started.result()


def _resource_limits(wanted: Mapping[int, int]) -> dict[int, tuple[int, int]]:
    """Return (soft, hard) by resource, for each wanted limit that is below the inherited one."""
    limits = {}
    for kind, soft in wanted.items():
        inherited, _ = resource.getrlimit(kind)
        is_lower = inherited == resource.RLIM_INFINITY or soft < inherited
        if soft != resource.RLIM_INFINITY and is_lower:
            # At the hard CPU limit, the kernel would send SIGKILL instead of SIGXCPU.
            limits[kind] = (soft, soft + 1)
    return limits


def _apply_limits(pid: int, limits: Mapping[int, tuple[int, int]]) -> None:
    """Set resource limits, a low CPU priority and a high OOM score for the process.

    Failures are ignored.
    """
    with suppress(OSError):  # The process may have exited already.
        for kind, limit in limits.items():
            resource.prlimit(pid, kind, limit)
    with suppress(OSError):  # Without privileges, this fails if the priority is already lower.
        os.setpriority(os.PRIO_PROCESS, pid, _NICENESS)
    with suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text(_OOM_SCORE_ADJ)


@contextmanager
def _landlock_ruleset(files: Iterable[Path], read_only: Iterable[Path]) -> Iterator[int]:
    """Yield the descriptor of a Landlock ruleset for these files, or -1 without Landlock.

    The ruleset allows reading and writing `files` and /dev/null, and reading `read_only`, system
    files and the Python installation. It is not applied here, and the descriptor is closed after
    the block.
    """
    handled = struct.pack("Q", _READ | _WRITE)
    rules = int(_libc.syscall(_CREATE_RULESET, handled, len(handled), 0))
    if rules < 0:
        yield -1
        return
    try:
        for name in (*_READABLE, *_PYTHON_PATHS, *map(str, read_only)):
            _allow(rules, Path(name), _READ)
        for file in (Path("/dev/null"), *files):
            _allow(rules, file, _READ | _WRITE)
        yield rules
    finally:
        os.close(rules)


def _allow(rules: int, file: Path, access: int) -> None:
    """Add a rule that allows `access` to a file or directory tree, unless the path does not exist.

    A symbolic link is followed only for read-only access or for a path in /dev.
    """
    # Do not follow a link that has replaced an image since it was checked. Volumes in /dev are
    # normally links.
    follows_links = access == _READ or file.is_relative_to(_DEVICES)
    try:
        descriptor = os.open(
            file, os.O_PATH | os.O_CLOEXEC | (0 if follows_links else os.O_NOFOLLOW)
        )
    except FileNotFoundError:
        return
    try:
        _call(
            _libc.syscall,
            _ADD_RULE,
            rules,
            _PATH_BENEATH,
            struct.pack("=Qi", access, descriptor),
            0,
        )
    finally:
        os.close(descriptor)


def _call(function: Any, *arguments: Any) -> None:
    """Call a libc function, and raise OSError if it fails."""
    if function(*arguments) < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
