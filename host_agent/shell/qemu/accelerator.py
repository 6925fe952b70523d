"""Selects KVM or emulation (TCG) by booting a probe guest.

On some machines /dev/kvm can be opened, but no guest boots. The probe is a boot sector that makes
QEMU exit with an unusual status through its debug exit device. It runs after the firmware, because
KVM on some machines executes single instructions but no firmware, or is slower than emulation.
"""

import functools
import platform
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from shared.process.programs import run_program

_PROBE_TIMEOUT_S: Final = 3.0
_EXIT_PORT: Final = "0xf4"
# mov al, 0x10; out 0xf4, al; jmp $. QEMU's exit status is twice the written value, plus one.
_CODE: Final = bytes((0xB0, 0x10, 0xE6, 0xF4, 0xEB, 0xFE))
_EXIT_STATUS: Final = 0x21
_BOOT_SECTOR: Final = _CODE.ljust(510, b"\0") + b"\x55\xaa"


@functools.cache
def probe_accelerator() -> str:
    """Return "kvm" if a probe guest boots under KVM, and "tcg" otherwise.

    The first call blocks for up to three seconds. The result is cached.
    """
    return "kvm" if can_run_guest("kvm") else "tcg"


def find_emulator() -> str | None:
    """Return the path of QEMU's x86-64 emulator, or None if it is not installed."""
    return shutil.which("qemu-system-x86_64") or shutil.which("qemu-kvm", path="/usr/libexec")


def can_run_guest(accelerator: str) -> bool:
    """Run QEMU with this accelerator, and return whether the probe guest boots in time.

    The result is False if the machine is not x86-64, or if QEMU is not installed.
    """
    emulator = find_emulator()
    if platform.machine() != "x86_64" or emulator is None:
        return False
    with tempfile.TemporaryDirectory() as directory:
        disk = Path(directory) / "disk"
        disk.write_bytes(_BOOT_SECTOR)
        command = [
            *(emulator, "-nodefaults", "-no-user-config", "-no-reboot", "-display", "none"),
            *("-machine", "pc", "-accel", accelerator, "-m", "16"),
            *("-drive", f"file={disk},format=raw,if=ide"),
            *("-device", f"isa-debug-exit,iobase={_EXIT_PORT},iosize=0x04"),
        ]
        result = run_program(
            command, timeout_s=_PROBE_TIMEOUT_S, stdin=subprocess.DEVNULL, errors="replace"
        )
    return result.returncode == _EXIT_STATUS
