"""Selects KVM or emulation (TCG) for a host's guests.

Problem: on some machines /dev/kvm can be opened, but guests fail, or run slower than emulated ones.
The time that a guest takes to boot does not identify them, because a loaded server is slow too.

Mechanism: emulation is selected only on evidence that does not depend on time:

- KVM has no hardware support. Software implementations, such as PVM, interpret a guest's firmware.
- A probe guest fails under KVM, but not under emulation. It is a boot sector that makes QEMU exit
  with an unusual status through its debug exit device.

A probe of KVM that does not finish selects KVM, and is repeated.
"""

import os
import platform
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from shared.hardware.host_facts import KVM, TCG, AcceleratorReason, Virtualization
from shared.process.programs import UnfinishedProgram, run_program

# The agent's start waits for the first probe. Later ones run in the background.
FIRST_PROBE_TIMEOUT_S: Final = 3.0
PROBE_TIMEOUT_S: Final = 60.0
# These results can change without a reboot or a change of the configuration.
PROVISIONAL_REASONS: Final = (
    AcceleratorReason.UNVERIFIED,
    AcceleratorReason.NO_DEVICE,
    AcceleratorReason.PROBE_FAILED,
)
_CPU_FLAGS: Final = ("vmx", "svm")
_MODULES: Final = ("kvm_intel", "kvm_amd")
# After these messages, QEMU pauses the guest instead of exiting.
_KVM_ERRORS: Final = ("KVM: entry failed", "KVM internal error")
_EXIT_PORT: Final = "0xf4"
# mov al, 0x10; out 0xf4, al; jmp $. QEMU's exit status is twice the written value, plus one.
_CODE: Final = bytes((0xB0, 0x10, 0xE6, 0xF4, 0xEB, 0xFE))
_EXIT_STATUS: Final = 0x21
_BOOT_SECTOR: Final = _CODE.ljust(510, b"\0") + b"\x55\xaa"


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeResult:
    """The outcome of a probe. It is inconclusive if the guest has neither booted nor failed."""

    has_booted: bool = False
    has_failed: bool = False
    error: str = ""


def boot_probe_guest(accelerator: str, timeout_s: float) -> ProbeResult:
    """Run QEMU with this accelerator, and return whether the probe guest boots."""
    if (emulator := find_emulator()) is None:
        return ProbeResult(error="QEMU is not installed")
    try:
        with tempfile.TemporaryDirectory() as directory:
            disk = Path(directory) / "disk"
            disk.write_bytes(_BOOT_SECTOR)
            command = [
                *("setpriv", "--pdeathsig", "KILL"),  # A hung guest must not outlive the agent.
                *(emulator, "-nodefaults", "-no-user-config", "-no-reboot", "-display", "none"),
                *("-machine", "pc", "-accel", accelerator, "-m", "16"),
                *("-drive", f"file={disk},format=raw,if=ide"),
                *("-device", f"isa-debug-exit,iobase={_EXIT_PORT},iosize=0x04"),
            ]
            result = run_program(
                command, timeout_s=timeout_s, stdin=subprocess.DEVNULL, errors="replace"
            )
    except OSError as error:
        return ProbeResult(error=f"cannot write its disk: {error.strerror}")
    if isinstance(result, UnfinishedProgram):
        lines = result.partial_stderr.splitlines()
        fatal = next((line for line in lines if line.startswith(_KVM_ERRORS)), "")
        return ProbeResult(has_failed=bool(fatal), error=fatal)
    if result.returncode == _EXIT_STATUS:
        return ProbeResult(has_booted=True)
    last_line = result.stderr.strip().rpartition("\n")[2]
    # The kernel sends SIGKILL when the machine is out of memory.
    return ProbeResult(has_failed=result.returncode != -signal.SIGKILL, error=last_line)


def select_accelerator(
    timeout_s: float,
    *,
    root: Path = Path("/"),
    probe: Callable[[str, float], ProbeResult] = boot_probe_guest,
) -> Virtualization:
    """Return the accelerator for this machine, and the reason. Runs up to two probes."""
    if unsupported := check_hardware_support(root):
        return unsupported
    result = probe(KVM, timeout_s)
    if result.has_booted:
        return Virtualization(accelerator=KVM, reason=AcceleratorReason.VERIFIED)
    # If both fail, the cause is not KVM: QEMU is being upgraded, for example.
    if result.has_failed and not probe(TCG, timeout_s).has_failed:
        reason = AcceleratorReason.PROBE_FAILED
        return Virtualization(accelerator=TCG, reason=reason, detail=result.error)
    return Virtualization(accelerator=KVM, reason=AcceleratorReason.UNVERIFIED, detail=result.error)


def check_hardware_support(root: Path = Path("/")) -> Virtualization | None:
    """Return emulation with its reason if KVM cannot use the CPU's virtualization; else None."""
    flags = (root / "proc/cpuinfo").read_text(errors="replace").split()
    if platform.machine() != "x86_64" or not any(flag in flags for flag in _CPU_FLAGS):
        return Virtualization(accelerator=TCG, reason=AcceleratorReason.NO_CPU_SUPPORT)
    detail = "neither kvm_intel nor kvm_amd is loaded"
    if any((root / "sys/module" / name).exists() for name in _MODULES):
        try:
            os.close(os.open(root / "dev/kvm", os.O_RDWR))
        except OSError as error:
            detail = f"/dev/kvm: {error.strerror}"
        else:
            return None
    return Virtualization(accelerator=TCG, reason=AcceleratorReason.NO_DEVICE, detail=detail)


def find_emulator() -> str | None:
    """Return the path of QEMU's x86-64 emulator, or None if it is not installed."""
    return shutil.which("qemu-system-x86_64") or shutil.which("qemu-kvm", path="/usr/libexec")
