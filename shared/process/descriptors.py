"""Linux's descriptors for processes and for memory, through the C library.

`os` and `signal` have the same functions only if Python was built for a recent glibc, which the
portable builds are not. The watchdog imports this module, so it imports nothing else of vmpool.
"""

import ctypes
import os
from typing import Final

# These numbers are the same on all architectures.
_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434
_MFD_CLOEXEC: Final = 1
_libc: Final = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to this process, even after its PID has been reused."""
    return _check(_libc.syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0))))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process of a descriptor. Raises ProcessLookupError if it is gone."""
    _check(_libc.syscall(*map(ctypes.c_long, (_SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0))))


def memfd_create(name: str) -> int:
    """Return the descriptor of a new, anonymous file in memory. Programs do not inherit it."""
    return _check(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def _check(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
