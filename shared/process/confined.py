"""Starts QEMU's tools, and readers of our own, so that they open no files but those that they were given.

Others may change an image after it was checked, and the tools run as root. So the kernel's Landlock keeps them from all
other files, whatever a header or link says. Without that, as before Linux 5.13, there is only the check. Nor can such a
file take all of the host's memory: what reads it has a limit, and where memory is short anyway, it ends before guests do.

Rules: a thread that was restricted stays so, and so do the processes that it starts. So each tool has a thread of its own.
That lasts as long as the tool, because the kernel ends the tool with it: one that a killed agent left behind would keep its
images locked, and no guest could start from them.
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

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_PATH_BENEATH: Final = 1
_WRITE, _READ = 1 << 1, 1 << 2
_NO_NEW_PRIVILEGES: Final = 38
# Programs, libraries and their settings; and what Ceph's need to find its servers.
_READABLE: Final = (
    *("/usr", "/lib", "/lib64", "/opt", "/nix", "/sys", "/proc/sys", "/dev/urandom"),
    *("/etc/ld.so.cache", "/etc/crypto-policies", "/etc/gcrypt", "/etc/gnutls"),
    *("/etc/ssl/openssl.cnf", "/etc/pki/tls/openssl.cnf"),
    *("/etc/ceph", "/etc/hosts", "/etc/host.conf", "/etc/nsswitch.conf", "/etc/resolv.conf"),
)
# Of our own readers; beside these packages there may be anything.
_PACKAGES: Final = ("shared", "host_agent", "pool_master")
_OWN: Final = (
    *(sys.prefix, sys.base_prefix),
    *(str(Path(__file__).parents[2] / package) for package in _PACKAGES),
)
_DEVICES: Final = Path("/dev")
# qemu-img takes half a GiB for the tables of 16 TiB.
MEMORY_BYTES_MAX: Final = 4 << 30
# Of a processor, for the check of an image. Whole images take minutes; one that was made to would take days.
CHECK_S_MAX: Final = 1_800
# Half-way to the first process that the kernel would end.
_EXPENDABLE: Final = "500"
# After the program that has started it, which may have a lease to renew.
_NICENESS: Final = 10
_libc: Final = ctypes.CDLL(None, use_errno=True)


def start_confined(
    argv: Sequence[str],
    files: Iterable[Path],
    *,
    processor_s_max: int = resource.RLIM_INFINITY,
    memory_bytes_max: int = MEMORY_BYTES_MAX,
    **options: Any,
) -> subprocess.Popen[bytes]:
    """Start a program that can open these files, or what is in these folders, and its libraries; `options` are Popen's.

    It gets SIGTERM when this process ends, where setpriv exists, and SIGXCPU after `processor_s_max` of a processor.
    """
    if setpriv := shutil.which("setpriv"):
        argv = (setpriv, "--pdeathsig", "TERM", "--", *argv)
    started: Future[subprocess.Popen[bytes]] = Future()
    # What it makes is for nobody else on this host; libvirt gives a guest's disks to its QEMU.
    options = {"stdin": subprocess.DEVNULL, "umask": 0o077, **options}

    def start(rules: int) -> None:
        try:
            if rules >= 0:
                _call(_libc.prctl, _NO_NEW_PRIVILEGES, 1, 0, 0, 0)
                _call(_libc.syscall, _RESTRICT_SELF, rules, 0)
            process = subprocess.Popen(argv, **options)  # noqa: S603
        except (OSError, ValueError) as error:
            started.set_exception(error)
            return
        started.set_result(process)
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)

    with _rules(files) as rules:
        Thread(target=start, args=(rules,), name="confined", daemon=True).start()
        process = started.result()
    # Not by that thread, which can open no files of /proc.
    _limit(process.pid, {RLIMIT_CPU: processor_s_max, RLIMIT_DATA: memory_bytes_max})
    return process


def _limit(process: int, limits: Mapping[int, int]) -> None:
    for kind, most in limits.items():
        # At its hard limit of time, the kernel would kill it without a word.
        hard = most if most == resource.RLIM_INFINITY else most + 1
        # It may have ended already, or have a lower limit.
        with suppress(OSError, ValueError):
            resource.prlimit(process, kind, (most, hard))
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, process, _NICENESS)
        Path(f"/proc/{process}/oom_score_adj").write_text(_EXPENDABLE)


@contextmanager
def _rules(files: Iterable[Path]) -> Iterator[int]:
    """Yield a descriptor of what may be opened, -1 where the kernel cannot restrict that."""
    handled = struct.pack("Q", _READ | _WRITE)
    rules = int(_libc.syscall(_CREATE_RULESET, handled, len(handled), 0))
    if rules < 0:
        yield -1
        return
    try:
        for name in (*_READABLE, *_OWN):
            _allow(rules, Path(name), _READ)
        for file in (Path("/dev/null"), *files):
            _allow(rules, file, _READ | _WRITE)
        yield rules
    finally:
        os.close(rules)


def _allow(rules: int, file: Path, access: int) -> None:
    # Not what an image became a link to since it was checked; the names of volumes are links.
    is_named = access == _READ or file.is_relative_to(_DEVICES)
    try:
        found = os.open(file, os.O_PATH | os.O_CLOEXEC | (0 if is_named else os.O_NOFOLLOW))
    except FileNotFoundError:
        return
    try:
        _call(_libc.syscall, _ADD_RULE, rules, _PATH_BENEATH, struct.pack("=Qi", access, found), 0)
    finally:
        os.close(found)


def _call(function: Any, *arguments: Any) -> None:
    if function(*arguments) < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
