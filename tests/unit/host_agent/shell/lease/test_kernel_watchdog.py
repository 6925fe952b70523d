"""Which kernel watchdog a host selects, and that a shared machine never gets one."""

import os
import signal
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from host_agent import __main__ as entry_point
from host_agent.config import AgentConfig
from host_agent.shell.lease import kernel_watchdog
from host_agent.shell.lease.kernel_watchdog import (
    UNIT,
    DeviceSearch,
    DeviceSelector,
    list_devices,
    owns_machine,
    query_systemd_device,
)
from host_agent.shell.lease.watchdog_guests import GuestTracker
from shared.hardware.host_facts import KernelWatchdog, WatchdogState

INSTALLED: Final = AgentConfig(pool="p", nats_urls=("nats://n",))


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


class Kernel:
    """A sysfs tree, in which drivers register their devices as they do in Linux."""

    def __init__(self, sysfs: Path, *, has_softdog: bool = True) -> None:
        self.sysfs, self.has_softdog, self.count = sysfs, has_softdog, 0
        self.late_driver = ""

    def register(self, identity: str, *, nowayout: str = "0") -> None:
        directory = f"class/watchdog/watchdog{self.count}"
        files = {f"{directory}/identity": identity, f"{directory}/nowayout": nowayout}
        write(self.sysfs, {**files, "class/misc/watchdog/dev": "10:130"})
        self.count += 1

    def load_ipmi(self, *, nowayout: str = "N", action: str = "reset") -> None:
        write(self.sysfs / "module/ipmi_watchdog/parameters", {"nowayout": nowayout})
        write(self.sysfs / "module/ipmi_watchdog/parameters", {"action": action})
        write(self.sysfs, {"class/misc/watchdog/dev": "10:130"})
        self.count = 1

    def search(self, systemd_device: str = "") -> KernelWatchdog:
        return DeviceSearch(
            list_devices=lambda: list_devices(self.sysfs),
            query_systemd_device=lambda: systemd_device,
            wait_for_drivers=lambda: self.register(self.late_driver) if self.late_driver else None,
            load_softdog=self._load_softdog,
        ).run({})

    def _load_softdog(self) -> str:
        if not self.has_softdog:
            return "Module softdog not found"
        self.register("Software Watchdog")
        return ""


@pytest.mark.parametrize("is_late", [False, True])
def test_hardware_is_used_without_loading_softdog(tmp_path: Path, *, is_late: bool) -> None:
    kernel = Kernel(tmp_path)
    if is_late:
        kernel.late_driver = "iTCO_wdt"
    else:
        kernel.register("iTCO_wdt")
    assert kernel.search() == KernelWatchdog(
        state=WatchdogState.HARDWARE, device="/dev/watchdog0", driver="iTCO_wdt"
    )
    assert kernel.count == 1


def test_hardware_is_preferred_to_a_softdog_that_was_loaded_first(tmp_path: Path) -> None:
    kernel = Kernel(tmp_path)
    assert kernel.search().state is WatchdogState.SOFTDOG
    kernel.register("SP5100 TCO timer")
    assert kernel.search().device == "/dev/watchdog1"


@pytest.mark.parametrize(
    ("identity", "nowayout"), [("iTCO_wdt", "1"), ("iTCO_wdt", ""), ("iamt_wdt", "0")]
)
def test_softdog_replaces_a_device_that_might_not_disarm_or_does_not_reset(
    identity: str, nowayout: str, tmp_path: Path
) -> None:
    kernel = Kernel(tmp_path)
    kernel.register(identity, nowayout=nowayout)
    found = kernel.search()
    assert (found.state, found.device) == (WatchdogState.SOFTDOG, "/dev/watchdog1")
    assert found.detail.startswith("/dev/watchdog0: ")


@pytest.mark.parametrize(
    ("settings", "device"),
    [
        ({}, "/dev/watchdog"),
        ({"nowayout": "Y"}, "/dev/watchdog1"),
        ({"action": "none"}, "/dev/watchdog1"),
    ],
)
def test_the_ipmi_watchdog_is_used_if_it_resets_and_disarms(
    settings: dict[str, str], device: str, tmp_path: Path
) -> None:
    kernel = Kernel(tmp_path)
    kernel.load_ipmi(**settings)
    assert kernel.search().device == device


@pytest.mark.parametrize("name", ["/dev/watchdog", "/dev/watchdog0"])
def test_softdog_is_used_beside_the_hardware_that_systemd_uses(name: str, tmp_path: Path) -> None:
    kernel = Kernel(tmp_path)
    kernel.register("iTCO_wdt")
    found = kernel.search(systemd_device=name)
    assert (found.state, found.device) == (WatchdogState.SOFTDOG, "/dev/watchdog1")


def test_a_softdog_that_systemd_will_open_is_left_alone_and_does_not_count(tmp_path: Path) -> None:
    found = Kernel(tmp_path).search(systemd_device="/dev/watchdog")
    assert (found.state, found.device, found.is_armed) == (WatchdogState.SYSTEMD, "", False)


def test_a_kernel_without_any_watchdog_is_reported_with_the_error(tmp_path: Path) -> None:
    found = Kernel(tmp_path, has_softdog=False).search()
    assert (found.state, found.detail) == (WatchdogState.UNAVAILABLE, "Module softdog not found")
    assert KernelWatchdog.from_map(found.to_map()) == found


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo RuntimeWatchdogUSec=0; echo WatchdogDevice=/dev/watchdog1", ""),
        ("echo RuntimeWatchdogUSec=30s; echo WatchdogDevice=", "/dev/watchdog"),
        ("echo RuntimeWatchdogUSec=infinity; echo WatchdogDevice=/dev/watchdog1", "/dev/watchdog1"),
        ("echo 'Connection timed out' >&2; exit 1", None),
    ],
)
def test_only_an_answer_of_systemd_shows_that_it_uses_no_device(
    script: str, expected: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, {"systemctl": f"#!/bin/sh\n{script}"})
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    if expected is None:
        with pytest.raises(OSError, match="timed out"):
            query_systemd_device()
    else:
        assert query_systemd_device() == expected


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The root of a real server, as the agent's service sees it."""
    own, init = tmp_path / "proc/self", tmp_path / "proc/1"
    shared = ("root", "ns/pid", "ns/user", "ns/net", "ns/uts")
    write(init, dict.fromkeys(shared, ""))
    write(own, {"cgroup": f"0::/system.slice/{UNIT}"})
    (own / "ns").mkdir()
    for name in shared:
        (own / name).symlink_to(init / name)
    inodes = {name: (init / "ns" / name).stat().st_ino for name in ("pid", "user")}
    monkeypatch.setattr(kernel_watchdog, "INITIAL_NAMESPACES", inodes)
    monkeypatch.setattr(os, "getppid", lambda: 1)
    assert owns_machine(tmp_path)
    return tmp_path


@pytest.mark.parametrize("is_readable", [True, False])
@pytest.mark.parametrize("name", ["root", "ns/pid", "ns/user", "ns/net", "ns/uts", "cgroup"])
def test_any_sign_of_isolation_or_any_doubt_means_a_shared_machine(
    name: str, server: Path, *, is_readable: bool
) -> None:
    (server / "proc/self" / name).unlink()
    if is_readable:
        write(server / "proc/self", {name: "another"})
    assert not owns_machine(server)


def test_a_container_shares_its_machine(server: Path) -> None:
    write(server, {"run/systemd/container": "systemd-nspawn"})
    assert not owns_machine(server)


def test_a_child_of_the_service_does_not_own_the_machine(
    server: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getppid", lambda: 2)
    assert not owns_machine(server)


def test_only_an_installed_agent_on_its_own_machine_selects_a_device(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shared = KernelWatchdog(state=WatchdogState.SHARED_MACHINE)
    assert entry_point.kernel_watchdog_of(INSTALLED) == shared
    monkeypatch.setattr(entry_point, "owns_machine", lambda: True)
    assert isinstance(entry_point.kernel_watchdog_of(INSTALLED), DeviceSelector)
    for other in (
        replace(INSTALLED, data_dir="/srv/trial"),
        replace(INSTALLED, hypervisor_uri="simulated:/srv/x?host=h"),
    ):
        assert entry_point.kernel_watchdog_of(other) == shared
    disabled = entry_point.kernel_watchdog_of(replace(INSTALLED, watchdog_device=""))
    assert disabled == KernelWatchdog(state=WatchdogState.DISABLED)


def test_a_killed_guest_counts_as_stopped_while_it_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeing a large guest's memory takes longer than the device waits after the deadline."""
    monkeypatch.setattr(signal, "pidfd_send_signal", lambda _pidfd, _signum: None)
    guests = GuestTracker(lambda _line: None)
    guests.select({"pids": [os.getpid()]})  # The signal is not sent.
    guests.scan()
    (guest,) = guests.targets()
    assert not guests.are_all_stopped()
    guest.kill()
    assert guests.are_all_stopped()
