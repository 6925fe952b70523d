"""Determines whether QEMU can use io_uring for an image file on this host."""

import math
import time
from pathlib import Path
from typing import Final

import structlog

from host_agent.shell.qemu.processes import is_on_local_file_system
from shared.hardware.accelerator import find_emulator
from shared.process.programs import UnfinishedProgram, run_program

SYSCTL: Final = Path("/proc/sys/kernel/io_uring_disabled")
_PROBE_TIMEOUT_S: Final = 10.0
RETRY_DELAY_S: Final = 60.0
# libvirt starts QEMU with this seccomp filter.
_SANDBOX: Final = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"
_PROBE_COMMANDS: Final = 'qemu-io probe "read 0 1"\nquit\n'

log = structlog.get_logger(__name__)


def suits_io_uring(file: str) -> bool:
    """Return whether the kernel and QEMU allow io_uring, and the file's file system is local.

    On network file systems, io_uring would only hand each request to a thread, as QEMU does itself.
    Proxmox VE also avoids it on SMB because of kernel faults.
    """
    return _is_enabled() and is_on_local_file_system(file) and _works_in_qemu()


def _is_enabled() -> bool:
    """Return whether unprivileged processes, such as QEMU, may use io_uring."""
    try:
        return SYSCTL.read_text().strip() == "0"
    except FileNotFoundError:
        return True  # Linux has this setting since 6.6.
    except OSError:
        return False


class QemuSupport:
    """Caches whether QEMU supports io_uring. A probe that has not finished is repeated later."""

    def __init__(self) -> None:
        self._is_supported: bool | None = None
        self._probe_at = -math.inf

    def __call__(self) -> bool:
        """Return the cached result, after a probe if one is due. False while it is unknown."""
        if self._is_supported is None and time.monotonic() >= self._probe_at:
            self._is_supported = _probe_qemu()
            self._probe_at = time.monotonic() + RETRY_DELAY_S
        return bool(self._is_supported)


_works_in_qemu = QemuSupport()


def _probe_qemu() -> bool | None:
    """Make QEMU read its own executable with io_uring, and return whether that succeeds.

    This fails if the kernel or QEMU was built without io_uring, or if a seccomp filter denies it.
    Newer versions of QEMU only print a warning, and use threads. The result is None if QEMU has not
    run to its end.
    """
    if (emulator := find_emulator()) is None:
        return None
    file = f"driver=file,node-name=probe,filename={emulator},read-only=on,locking=off,aio=io_uring"
    command = [
        *(emulator, "-nodefaults", "-no-user-config", "-machine", "none", "-display", "none"),
        *("-sandbox", _SANDBOX, "-blockdev", file, "-monitor", "stdio"),
    ]
    result = run_program(
        command, timeout_s=_PROBE_TIMEOUT_S, input=_PROBE_COMMANDS, errors="replace"
    )
    if isinstance(result, UnfinishedProgram):
        log.warning("io_uring.probe_unfinished", why=result.stderr)
        return None
    return (
        result.returncode == 0
        and "read 1/1 bytes" in result.stdout
        and "io_uring" not in result.stderr
    )
