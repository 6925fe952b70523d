"""The hardware watchdog, with a fake device, resets the machine before the deadline."""

import errno
import fcntl
import math
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import pytest

from host_agent.core.control.lease import LeaseGuard
from host_agent.shell.lease.watchdog_device import DeviceFeeder, KernelDevice
from pool_master.core.leases.lease import LeaseTimes
from shared.protocol.messages import LeaseGranted

TIMEOUT_S: Final = 6
LAST_S: Final = 1.0


@dataclass
class FakeDevice:
    """A driver that knows whole seconds between two bounds; `fails` where it has no timeout to set."""

    least_s: int = 1
    most_s: int = 1_000
    step_s: int = 1
    fails: bool = False
    timeout_s: int = 60
    fed: int = 0
    failing_releases: int = 0
    released: list[int] = field(default_factory=list)

    def set_timeout(self, timeout_s: int) -> int:
        if self.fails:
            raise OSError(errno.EOPNOTSUPP, "Operation not supported")
        if timeout_s > self.most_s:
            raise OSError(errno.EINVAL, "Invalid argument")
        self.timeout_s = max(self.least_s, timeout_s + -timeout_s % self.step_s)
        return self.timeout_s

    def feed(self) -> None:
        self.fed += 1

    def release(self) -> None:
        if self.failing_releases:
            self.failing_releases -= 1
            raise OSError(errno.EIO, "Input/output error")
        self.released.append(self.fed)


def feeder(left_s: float = math.inf) -> DeviceFeeder:
    return DeviceFeeder(lambda: left_s, lambda _line: None)


def armed(device: FakeDevice) -> DeviceFeeder:
    watchdog = feeder()
    assert watchdog.arm(device, TIMEOUT_S) == ""
    return watchdog


def is_fed(
    watchdog: DeviceFeeder, device: FakeDevice, *, left_s: float, timeout_s: int = 0
) -> bool:
    watchdog.time_left_s = lambda: left_s + LAST_S
    before = device.fed
    watchdog.feed(timeout_s)
    return device.fed > before


def test_the_device_timeout_is_set_explicitly() -> None:
    device = FakeDevice()
    armed(device)
    assert device.timeout_s == TIMEOUT_S


@pytest.mark.parametrize(
    ("device", "reason"),
    [
        (FakeDevice(fails=True), "its timeout cannot be set to 6 s: "),
        (FakeDevice(least_s=30), "its timeout is 30 s, but must be at most 6 s"),
        (FakeDevice(least_s=7), "its timeout is 7 s, but must be at most 6 s"),
    ],
)
def test_a_device_whose_timeout_is_too_long_is_released(device: FakeDevice, reason: str) -> None:
    watchdog = feeder()
    assert watchdog.arm(device, TIMEOUT_S).startswith(reason)
    assert device.released == [0]
    watchdog.feed(0)
    assert device.fed == 0


def test_a_refused_device_is_released_again_until_that_has_succeeded_once() -> None:
    device, watchdog = FakeDevice(fails=True, failing_releases=2), feeder()
    assert watchdog.arm(device, TIMEOUT_S)
    for _ in range(3):
        watchdog.release_refused()
    assert device.released == [0]


@pytest.mark.parametrize(("left_s", "expected_s"), [(60.0, TIMEOUT_S), (3.0, 3), (-5.0, 2)])
def test_a_takeover_does_not_postpone_a_reset_by_a_whole_timeout(
    left_s: float, expected_s: int
) -> None:
    device, watchdog = FakeDevice(), feeder(left_s)
    assert watchdog.arm(device, TIMEOUT_S) == ""
    assert device.timeout_s == expected_s
    assert is_fed(watchdog, device, left_s=71.0, timeout_s=69)
    assert device.timeout_s == 69


@pytest.mark.parametrize(
    ("step_s", "least_s", "expected_s"), [(2, 1, 2), (5, 1, 5), (1, 4, 4), (1, 10, 10)]
)
def test_a_takeover_uses_the_nearest_timeout_that_the_driver_supports(
    step_s: int, least_s: int, expected_s: int
) -> None:
    device, watchdog = FakeDevice(step_s=step_s, least_s=least_s), feeder(3.0)
    lines: list[str] = []
    watchdog.log = lines.append
    assert watchdog.arm(device, 10) == ""
    assert device.timeout_s == watchdog.timeout_s == expected_s
    assert lines == [f"the device does not support a timeout of 3 s; using {expected_s} s"]


def test_the_device_is_fed_only_while_its_reset_would_come_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A host that freezes right after a feeding is reset one timeout later.

    Its guests must be dead by then.
    """
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    device = FakeDevice()
    watchdog = armed(device)
    assert is_fed(watchdog, device, left_s=TIMEOUT_S - LAST_S + 0.1)
    assert not is_fed(watchdog, device, left_s=TIMEOUT_S - LAST_S - 0.1)
    assert not is_fed(watchdog, device, left_s=-1.0)


def test_the_device_is_fed_if_there_is_no_deadline() -> None:
    device = FakeDevice()
    watchdog = armed(device)
    watchdog.feed(0)
    assert device.fed == 1


@pytest.mark.parametrize("timeout_s", [10, 60, 600])
def test_its_timeout_outlasts_the_ha_timeout_and_a_punctual_lease_keeps_it_fed(
    timeout_s: int,
) -> None:
    """The lease is renewed after a third of it at the latest, and the watchdog process may miss a second."""
    times = LeaseTimes()
    grace_s = times.grace_s(timeout_s)
    grant = LeaseGranted(
        term=1, lease_s=times.lease_s, fence_s=times.fence_s, extra_s=grace_s, peers={"b": ""}
    )
    guard = LeaseGuard(host="a", lease_s=1.0, fence_s=1.5, run_until=0.0).with_grant(
        grant, sent_at=0.0
    )
    must_be_dead_s = guard.run_until + guard.fence_s
    assert timeout_s + 8 < guard.hardware_timeout_s <= must_be_dead_s - times.lease_s / 3 - 1.0


def test_its_timeout_follows_the_order_but_never_exceeds_the_time_left() -> None:
    device = FakeDevice()
    watchdog = armed(device)
    assert is_fed(watchdog, device, left_s=30.0, timeout_s=69)
    assert device.timeout_s == TIMEOUT_S
    assert is_fed(watchdog, device, left_s=71.0, timeout_s=69)
    assert device.timeout_s == 69
    assert not is_fed(watchdog, device, left_s=60.0, timeout_s=69)
    assert is_fed(watchdog, device, left_s=60.0, timeout_s=19)
    assert device.timeout_s == 19


@pytest.mark.parametrize(
    ("device", "expected_s"), [(FakeDevice(most_s=37), 37), (FakeDevice(step_s=6), 66)]
)
def test_a_limited_device_gets_its_longest_timeout_that_is_safe(
    device: FakeDevice, expected_s: int
) -> None:
    assert is_fed(armed(device), device, left_s=71.0, timeout_s=69)
    assert device.timeout_s == expected_s


def test_it_does_not_reset_a_machine_whose_peers_give_short_promises(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    device, now = FakeDevice(), 1_000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    watchdog = armed(device)
    assert is_fed(watchdog, device, left_s=69.0 - LAST_S, timeout_s=69)
    now += 60.0
    assert not is_fed(watchdog, device, left_s=9.0 - LAST_S, timeout_s=69)
    assert is_fed(watchdog, device, left_s=55.0, timeout_s=69)
    assert device.timeout_s <= 55.0 + LAST_S


@pytest.mark.parametrize(("left_s", "expected_s"), [(6.9, 69), (7.0, 6), (68.9, 67), (69.0, 69)])
def test_a_shortened_timeout_leaves_time_to_feed_and_is_never_below_the_first_one(
    left_s: float, expected_s: int
) -> None:
    watchdog = armed(device := FakeDevice())
    watchdog.feed(69)
    watchdog.resets_at = -math.inf
    assert is_fed(watchdog, device, left_s=left_s - LAST_S, timeout_s=69) is (left_s >= 7.0)
    assert device.timeout_s == expected_s


@pytest.mark.parametrize("moved_s", [0.5, 1.0, 1.9])
def test_the_reset_follows_a_deadline_that_has_moved_only_a_little(
    moved_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reset would otherwise come before the watchdog process has stopped the guests."""
    device, now = FakeDevice(), 1_000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    watchdog, deadline = armed(device), now + 68.0
    assert is_fed(watchdog, device, left_s=deadline - now, timeout_s=69)
    now, deadline = now + 30.0, deadline + moved_s
    while now < deadline:
        is_fed(watchdog, device, left_s=deadline - now, timeout_s=69)
        now += 0.1
    assert deadline + LAST_S - 0.2 <= watchdog.resets_at <= deadline + LAST_S


def test_a_pretimeout_does_not_stop_the_machine_before_the_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default, hpwdt makes the kernel panic 9 s before the timeout."""
    set_timeout, set_pretimeout = 0xC0045706, 0xC0045708
    driver = {set_timeout: 30, set_pretimeout: 9}

    def ioctl(_descriptor: int, request: int, value: Sequence[int], *_flags: object) -> None:
        driver[request] = value[0]

    monkeypatch.setattr(fcntl, "ioctl", ioctl)
    (tmp_path / "device").touch()
    watchdog = feeder()
    assert watchdog.arm(KernelDevice(str(tmp_path / "device")), 10) == ""
    watchdog.release()
    assert driver == {set_timeout: 10, set_pretimeout: 0}


def test_the_kernels_device_is_fed_and_then_closed_with_the_magic_character(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def round_up(
        _descriptor: int, _request: int, value: list[int], is_updated: bool = True
    ) -> None:
        value[0] += is_updated

    monkeypatch.setattr(fcntl, "ioctl", round_up)
    (path := tmp_path / "device").touch()
    device = KernelDevice(str(path))
    assert device.set_timeout(10) == 11
    device.feed()
    link = f"/proc/self/fd/{device.descriptor}"
    device.release()
    assert (path.read_bytes(), os.path.realpath(link) == str(path)) == (b"\0V", False)


def test_the_search_finds_the_longest_timeout_of_every_driver() -> None:
    for most_s in range(TIMEOUT_S, 40):
        watchdog = armed(device := FakeDevice(most_s=most_s, step_s=2))
        watchdog.change_timeout(device, 37)
        assert watchdog.timeout_s == device.timeout_s == min(36, most_s + most_s % 2)
