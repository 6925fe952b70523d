"""The hardware watchdog, with a fake device, resets the machine before the deadline."""

import errno
import math
import time
from dataclasses import dataclass, field
from typing import Final

import pytest

from host_agent.core.control.lease import LeaseGuard
from host_agent.shell.lease.watchdog_device import DeviceFeeder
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
    assert is_fed(watchdog, device, left_s=69.0, timeout_s=69)
    now += 60.0
    assert not is_fed(watchdog, device, left_s=9.0, timeout_s=69)
    assert is_fed(watchdog, device, left_s=55.0, timeout_s=69)
    assert device.timeout_s <= 55.0 + LAST_S
