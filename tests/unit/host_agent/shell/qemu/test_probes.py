"""A probe that does not finish never decides against KVM or io_uring."""

import asyncio
import platform
import tempfile
from functools import partial
from pathlib import Path

import pytest

from host_agent.shell.libvirt import hypervisor as adapter
from host_agent.shell.libvirt.settings import LibvirtSettings
from host_agent.shell.qemu import io_uring
from shared.hardware import accelerator
from shared.hardware.accelerator import PROBE_TIMEOUT_S, select_accelerator
from shared.hardware.host_facts import KVM, TCG, Virtualization
from shared.hardware.host_facts import AcceleratorReason as Reason

BOOTS, HANGS = "exit 33", "exec sleep 600"


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The root of a server with hardware virtualization. Its QEMU is the script `qemu`."""
    for directory in ("proc", "dev", "sys/module/kvm_amd"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "proc/cpuinfo").write_text("flags\t: fpu svm sse\n")
    (tmp_path / "dev/kvm").touch()
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    for module in (accelerator, io_uring):
        monkeypatch.setattr(module, "find_emulator", lambda: str(tmp_path / "qemu"))
    return tmp_path


def install_qemu(root: Path, script: str) -> None:
    (root / "qemu").write_text(f"#!/bin/sh\n{script}\n")
    (root / "qemu").chmod(0o755)


@pytest.mark.parametrize(
    ("with_kvm", "with_tcg", "expected"),
    [
        (BOOTS, BOOTS, (KVM, Reason.VERIFIED)),
        ("kill -KILL $$", BOOTS, (KVM, Reason.UNVERIFIED)),
        ("exit 1", "exit 1", (KVM, Reason.UNVERIFIED)),
        ("exit 1", BOOTS, (TCG, Reason.PROBE_FAILED)),
    ],
)
def test_a_server_emulates_only_if_kvm_fails_where_emulation_works(
    with_kvm: str, with_tcg: str, expected: tuple[str, Reason], root: Path
) -> None:
    install_qemu(root, f'case "$*" in *"-accel kvm"*) {with_kvm} ;; *) {with_tcg} ;; esac')
    selected = select_accelerator(PROBE_TIMEOUT_S, root=root)
    assert (selected.accelerator, selected.reason) == expected


def test_a_slow_server_uses_kvm(root: Path) -> None:
    install_qemu(root, HANGS)
    unverified = Virtualization(accelerator=KVM, reason=Reason.UNVERIFIED)
    assert select_accelerator(0.05, root=root) == unverified


def test_a_slow_server_whose_kvm_fails_does_not_use_kvm(root: Path) -> None:
    def probe(name: str, _timeout_s: float) -> accelerator.ProbeResult:
        return accelerator.ProbeResult(has_failed=name == KVM)

    selected = select_accelerator(PROBE_TIMEOUT_S, root=root, probe=probe)
    assert (selected.accelerator, selected.reason) == (TCG, Reason.PROBE_FAILED)


def test_a_server_with_a_full_disk_uses_kvm(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(root / "missing"))
    assert select_accelerator(PROBE_TIMEOUT_S, root=root).accelerator == KVM


def test_a_guest_that_kvm_has_stopped_counts_as_failed(root: Path) -> None:
    install_qemu(root, f"echo 'KVM: entry failed, hardware error 0x7' >&2; {HANGS}")
    attempts = (accelerator.boot_probe_guest(KVM, timeout_s) for timeout_s in (0.1, 1.0, 30.0))
    assert any(each.has_failed for each in attempts)


def test_kvm_without_hardware_support_is_rejected_without_a_probe(root: Path) -> None:
    install_qemu(root, BOOTS)
    (root / "sys/module/kvm_amd").rename(root / "sys/module/kvm_pvm")
    assert select_accelerator(PROBE_TIMEOUT_S, root=root).reason is Reason.NO_DEVICE
    (root / "proc/cpuinfo").write_text("flags\t: fpu sse\n")
    selected = select_accelerator(PROBE_TIMEOUT_S, root=root)
    assert (selected.accelerator, selected.reason) == (TCG, Reason.NO_CPU_SUPPORT)
    assert Virtualization.from_map(selected.to_map()) == selected


async def test_a_host_changes_to_kvm_once_a_probe_has_booted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hypervisor = adapter.LibvirtHypervisor(LibvirtSettings(uri="test:///default"))
    results = [(KVM, Reason.UNVERIFIED), (KVM, Reason.VERIFIED)]
    in_use = []

    def select(_timeout_s: float) -> Virtualization:
        in_use.append(hypervisor.virtualization.accelerator)
        name, reason = results.pop(0)
        return Virtualization(accelerator=name, reason=reason)

    monkeypatch.setattr(adapter, "select_accelerator", select)
    monkeypatch.setattr(adapter, "_PROBE_DELAY_S_MIN", 0.0)
    try:
        await hypervisor.open()
        hypervisor.virtualization = Virtualization(accelerator=TCG, reason=Reason.PROBE_FAILED)
        await asyncio.wait_for(hypervisor.review_accelerator(), PROBE_TIMEOUT_S)
        description = await hypervisor.describe()
    finally:
        await hypervisor.close()
    assert in_use == [TCG, TCG]
    assert description.software_version["accelerator"] == KVM
    assert description.virtualization == {"accelerator": KVM, "reason": "verified"}


def test_an_unfinished_probe_of_io_uring_is_repeated(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_supported, set_limit = io_uring.QemuSupport(), partial(monkeypatch.setattr, io_uring)
    set_limit("RETRY_DELAY_S", 0.0)
    set_limit("_PROBE_TIMEOUT_S", 0.05)
    install_qemu(root, HANGS)
    assert not is_supported()
    set_limit("_PROBE_TIMEOUT_S", PROBE_TIMEOUT_S)
    install_qemu(root, "echo 'read 1/1 bytes'")
    assert is_supported()
    install_qemu(root, "exit 1")
    assert is_supported()
