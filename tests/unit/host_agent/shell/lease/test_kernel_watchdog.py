"""Which kernel watchdog a host selects, and that a shared machine never gets one."""

import os
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Final

import pytest

from host_agent import __main__ as entry_point
from host_agent.config import AgentConfig
from host_agent.shell.lease import kernel_watchdog
from host_agent.shell.lease.kernel_watchdog import (
    RETRY_DELAY_S,
    SEARCH_INTERVAL_S,
    UNIT,
    DeviceSearch,
    DeviceSelector,
    describe_configured,
    list_devices,
    owns_machine,
    query_systemd_device,
)
from host_agent.shell.lease.watchdog_guests import GuestTracker
from shared.hardware.host_facts import KernelWatchdog, WatchdogState
from shared.process.stuck_exit import SERVICE_PIDS
from tests.support.pool import until
from tests.unit.host_agent.shell.lease.manual_watchdog import Clock, failing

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

    def search(
        self, systemd_device: str = "", refused: Mapping[str, str] | None = None
    ) -> KernelWatchdog:
        return DeviceSearch(
            list_devices=lambda: list_devices(self.sysfs),
            query_systemd_device=lambda: systemd_device,
            wait_for_drivers=lambda: self.register(self.late_driver) if self.late_driver else None,
            load_softdog=self._load_softdog,
        ).run(refused or {})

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


@pytest.mark.parametrize(
    ("files", "is_used"),
    [
        (("class/watchdog/watchdog0/dev", "module/softdog/refcnt"), True),
        (("class/watchdog/watchdog0/device", "module/softdog/refcnt"), False),
        (("class/watchdog/watchdog0/identity",), False),
        (("class/misc/watchdog/dev",), False),
    ],
)
def test_a_device_that_the_kernel_does_not_describe_is_used_only_if_it_must_be_softdog(
    files: tuple[str, ...], is_used: bool, tmp_path: Path
) -> None:
    write(tmp_path, dict.fromkeys(files, ""))
    (device,) = list_devices(tmp_path)
    assert (device.is_softdog, not device.objection, device.driver) == (is_used, is_used, "")


@pytest.mark.parametrize(
    ("action", "state"), [("reset", WatchdogState.SYSTEMD), ("none", WatchdogState.UNAVAILABLE)]
)
def test_the_device_of_systemd_is_reported_only_if_it_resets_the_machine(
    action: str, state: WatchdogState, tmp_path: Path
) -> None:
    (kernel := Kernel(tmp_path, has_softdog=False)).load_ipmi(action=action)
    detail = "/dev/watchdog: systemd uses it; Module softdog not found"
    assert kernel.search("/dev/watchdog") == KernelWatchdog(state=state, detail=detail)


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


def test_a_host_without_a_device_retries_one_that_was_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kernel, now = Kernel(tmp_path), 1_000.0
    monkeypatch.setattr(kernel_watchdog, "time", SimpleNamespace(monotonic=lambda: now))
    selector = DeviceSelector(lambda refused: kernel.search(refused=refused))

    def selects(state: WatchdogState) -> bool:
        selector.poll()
        return selector.choice is not None and selector.choice.state is state

    until(lambda: selects(WatchdogState.SOFTDOG), what="softdog is selected")
    selector.refuse("/dev/watchdog0", "it is busy or does not respond")
    until(lambda: selects(WatchdogState.UNAVAILABLE), what="no device is left")
    assert selector._refused, "the retry is not due yet"
    now += RETRY_DELAY_S
    until(lambda: selects(WatchdogState.SOFTDOG), what="softdog is selected again")


def test_a_search_changes_the_choice_only_if_it_succeeds_and_is_still_valid(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock, searches, errors = Clock(), list[Mapping[str, str]](), [OSError("no response")]
    softdog = KernelWatchdog(state=WatchdogState.SOFTDOG, device="/dev/soft")

    def search(refused: Mapping[str, str]) -> KernelWatchdog:
        searches.append(refused)
        if errors:
            raise errors.pop()
        return replace(softdog, device="/dev/other") if refused else softdog

    def finished_thread(target: Callable[..., None], args: tuple[object], **_: object) -> object:
        return SimpleNamespace(start=partial(target, *args), is_alive=lambda: False)

    def poll(after_s: float = 0.0) -> tuple[str | None, str, int]:
        clock.now += after_s
        selector.poll()
        return selector.choice.device if selector.choice else None, selector.error, len(searches)

    monkeypatch.setattr(kernel_watchdog, "time", clock)
    monkeypatch.setattr(kernel_watchdog, "threading", SimpleNamespace(Thread=finished_thread))
    selector = DeviceSelector(search)
    assert poll() == (None, "", 1)
    assert poll(SEARCH_INTERVAL_S - 1.0) == (None, "no response", 1)
    assert poll(1.0) == (None, "no response", 2)
    errors.append(OSError("timed out"))
    assert poll(SEARCH_INTERVAL_S) == ("/dev/soft", "", 3)
    assert poll(SEARCH_INTERVAL_S) == ("/dev/soft", "timed out", 4)
    selector.refuse("/dev/soft", "busy")
    assert poll() == (None, "timed out", 5), "the last search began before the refusal"
    assert poll(RETRY_DELAY_S) == ("/dev/other", "", 6)
    selector.reset()
    assert poll() == (None, "", 7)
    assert searches[4:] == [{"/dev/soft": "busy"}, {"/dev/soft": "busy"}, {}]


@pytest.mark.parametrize(("identity", "is_armed"), [("iTCO_wdt", True), ("iamt_wdt", False)])
def test_a_configured_device_counts_only_if_it_resets_the_machine(
    identity: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_armed: bool
) -> None:
    Kernel(tmp_path).register(identity, nowayout="1")
    monkeypatch.setattr(kernel_watchdog, "list_devices", lambda: list_devices(tmp_path))
    armed = KernelWatchdog(state=WatchdogState.HARDWARE, device="/dev/watchdog", driver=identity)
    detail = "/dev/watchdog: it does not reset the machine"
    unusable = KernelWatchdog(state=WatchdogState.UNAVAILABLE, detail=detail)
    assert describe_configured("/dev/watchdog") == (armed if is_armed else unusable)
    assert describe_configured("/dev/x") == replace(armed, device="/dev/x", driver="")


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo RuntimeWatchdogUSec=0; echo WatchdogDevice=/dev/watchdog1", ""),
        ("echo RuntimeWatchdogUSec=30s; echo WatchdogDevice=", "/dev/watchdog"),
        ("echo RuntimeWatchdogUSec=infinity; echo WatchdogDevice=/dev/watchdog1", "/dev/watchdog1"),
        ("echo 'Connection timed out' >&2; exit 1", None),
        ("echo RuntimeWatchdogUSec=0; echo 'timed out' >&2; exit 1", None),
        ("echo 'timed out' >&2", None),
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


def test_softdog_is_loaded_after_the_drivers_with_options_that_let_it_reset_and_disarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = f'#!/bin/sh\necho "${{0##*/}} $*" >> {tmp_path}/calls; echo RuntimeWatchdogUSec=0'
    for name in ("systemctl", "udevadm", "modprobe"):
        write(tmp_path, {name: script})
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    DeviceSearch(list_devices=list).run({})
    assert (tmp_path / "calls").read_text().splitlines() == [
        "systemctl show --property=RuntimeWatchdogUSec,WatchdogDevice",
        "udevadm settle",
        "modprobe softdog nowayout=0 soft_noboot=0",
    ]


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


@pytest.mark.parametrize("supervisor", [1, 3])
def test_the_agent_owns_the_machine_if_init_has_started_its_main_process(
    supervisor: int, server: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getppid", lambda: 2)
    monkeypatch.setattr(SERVICE_PIDS, "supervisor", supervisor)
    assert owns_machine(server) is (supervisor == 1)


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
    monkeypatch.setattr(
        "host_agent.shell.lease.watchdog_guests.pidfd_send_signal", lambda _pidfd, _signum: None
    )
    guests = GuestTracker(lambda _line: None)
    guests.select({"pids": [os.getpid()]})  # The signal is not sent.
    guests.scan()
    (guest,) = guests.targets()
    assert not guests.are_all_stopped()
    guest.kill()
    assert guests.are_all_stopped()


@pytest.mark.parametrize("has_softdog", [True, False])
def test_each_skipped_device_is_reported_with_its_reason(tmp_path: Path, has_softdog: bool) -> None:
    (kernel := Kernel(tmp_path, has_softdog=has_softdog)).count = 1
    kernel.register("iamt_wdt")
    assert kernel.search().detail.split("; ")[:2] == [
        "/dev/watchdog: its driver is unknown",
        "/dev/watchdog1: it does not reset the machine",
    ]
    kernel.load_ipmi()
    assert [x.driver for x in list_devices(tmp_path)[:2]] == ["ipmi_watchdog", "iamt_wdt"]


def test_a_hung_search_occupies_one_daemon_thread_whose_start_is_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    results, before = SimpleQueue[KernelWatchdog](), set(threading.enumerate())
    selector = DeviceSelector(lambda _refused: results.get(timeout=60.0))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", failing(RuntimeError))
        selector.poll()
    selector.poll()
    selector.reset()
    selector.poll()
    assert [x.daemon for x in set(threading.enumerate()) - before] == [True]
    results.put(KernelWatchdog())


def test_no_command_of_a_search_waits_forever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("systemctl", "udevadm", "modprobe"):
        write(tmp_path, {name: "#!/bin/sh\nkill -STOP $$"})
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(kernel_watchdog, "COMMAND_TIMEOUT_S", 0.0)
    assert "timed out" in DeviceSearch(list_devices=list, query_systemd_device=str).run({}).detail
    with pytest.raises(OSError, match="timed out"):
        query_systemd_device()
