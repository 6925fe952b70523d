"""The watchdog's decisions, on an exact clock. tests/integration/agent runs the real process."""

import errno
import json
import math
import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP
from types import SimpleNamespace
from typing import Any

import pytest

from host_agent.shell.lease import watchdog
from host_agent.shell.lease.watchdog import (
    DEVICE_RETRY_S,
    DEVICE_TIMEOUT_S,
    EXIT_DELAY_S,
    STAND_DOWN,
    WRITE_TIMEOUT_S,
    Watchdog,
)
from host_agent.shell.lease.watchdog_takeover import saved_order
from tests.unit.host_agent.shell.lease.manual_watchdog import START, FakeProcess, Rig, failing


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    return Rig(monkeypatch)


@pytest.fixture
def process(rig: Rig, tmp_path: Path) -> Watchdog:
    return Watchdog(tmp_path, {}, device=None)


def ready(deadline_s: float | None, refusal: str = "") -> bytes:
    deadline = "none" if deadline_s is None else START + deadline_s
    return f"ready {json.dumps([deadline, refusal])}\n".encode()


def block(worker: Any, *, is_blocked: bool = True) -> None:
    worker.is_blocked = is_blocked


@pytest.mark.parametrize(
    ("kill_s", "signals"),
    [
        (None, {SIGKILL: 2.03}),
        (1.0, {SIGKILL: 2.03}),
        (4.07, {SIGSTOP: 2.03, SIGKILL: 4.07}),
    ],
)
def test_a_guest_is_frozen_and_killed_exactly_when_the_newest_order_says(
    rig: Rig, process: Watchdog, kill_s: float | None, signals: dict[int, float]
) -> None:
    rig.order(-1.0)
    rig.order(-1.0)
    rig.order(2.03, kill_s)
    first, *others = rig.input
    rig.input = [first, b"".join(x for x in others if isinstance(x, bytes))]

    assert rig.run(process, 20.0) is None

    assert rig.guest.signals == signals
    assert rig.output == b"ok\n" * 3 + ready(2.03)
    verbs = ["froze", "killing"][-len(signals) :]
    assert rig.log == [f"the deadline has passed, {verb} 7" for verb in verbs]


def test_the_time_in_which_the_machine_was_suspended_counts(rig: Rig, process: Watchdog) -> None:
    rig.order(10.0)
    rig.run(process, 1.0)
    rig.clock.suspended_s += 8.0
    rig.run(process, 20.0)
    assert rig.guest.signals == {SIGKILL: 2.0}


@pytest.mark.parametrize(
    ("state", "killed_at"),
    [
        ({"has_devices": True}, 1.0),
        ({"can_freeze": False}, 1.0),
        ({"threads": [], "found_at": START - 10.0}, 1.5),
        ({"threads": [], "found_at": START + 0.95}, 3.0),
        ({"observation": (START + 1.55, False)}, 1.0),
        ({"observation": (START + 1.45, False)}, None),
        ({"observation": (START + 1.55, True)}, None),
    ],
    ids=str,
)
def test_a_guest_is_killed_if_it_cannot_be_frozen_or_was_seen_running_too_late(
    rig: Rig, process: Watchdog, state: dict[str, object], killed_at: float | None
) -> None:
    vars(rig.guest).update(state)
    rig.order(1.0, 100.0, last_s=0.5)
    rig.run(process, 10.0)
    assert rig.guest.signals.get(SIGKILL) == pytest.approx(killed_at, abs=0.01)
    assert killed_at != 1.0 or SIGSTOP not in rig.guest.signals


def test_a_guest_is_frozen_again_unless_it_was_just_seen_frozen(
    rig: Rig, process: Watchdog
) -> None:
    rig.guest.observation = (START + 0.95, True)
    rig.order(1.0, 100.0)
    rig.run(process, 10.0)
    assert rig.guest.signals == {SIGSTOP: 1.5}


def test_the_freeze_command_runs_once_for_each_deadline_and_the_kill_command_repeatedly(
    rig: Rig, process: Watchdog
) -> None:
    commands = {"command": ["kill"], "freeze_command": ["freeze"]}
    rig.order(1.0, 100.0, **commands)
    rig.run(process, 1.5)
    rig.order(2.0, 3.0, **commands)
    rig.run(process, 3.45)
    assert rig.commands == [
        *(("freeze", 1.0), ("freeze", 2.0)),
        *(("kill", 3.0), ("kill", 3.2), ("kill", 3.4)),
    ]


def test_a_freeze_command_waits_for_the_previous_command(rig: Rig, process: Watchdog) -> None:
    block(process.command_worker)
    rig.order(0.0, command=["kill"])
    rig.run(process, 1.0)
    rig.order(1.0, 100.0, freeze_command=["freeze"])
    rig.run(process, 2.0)
    block(process.command_worker, is_blocked=False)
    rig.run(process, 3.0)
    assert rig.commands == [("kill", 2.0), ("freeze", 2.0)]


@pytest.mark.parametrize("obstacle", ["unknown guests", "running command", "half an order"])
def test_an_order_is_acknowledged_only_when_no_earlier_one_can_stop_a_guest(
    rig: Rig, process: Watchdog, obstacle: str
) -> None:
    """The agent thaws its guests on the acknowledgement."""
    block(process.command_worker, is_blocked=obstacle == "running command")
    rig.order(0.5, command=["kill"])
    rig.run(process, 1.0)
    rig.order(100.0)
    rig.tracker.is_complete = obstacle != "unknown guests"
    rig.input += [b'{"deadline"'] if obstacle == "half an order" else []

    rig.run(process, 2.0)

    assert rig.output.count(b"ok") == 1
    rig.tracker.is_complete = True
    block(process.command_worker, is_blocked=False)
    rig.input += [b": null}\n"] if obstacle == "half an order" else []
    rig.run(process, 2.05)
    assert rig.output.count(b"ok") == 2 + (obstacle == "half an order")


@pytest.mark.parametrize("unreadable", [OSError("failed"), b"garbage\n"])
def test_an_order_before_an_unreadable_one_is_enforced_but_not_known_to_be_the_newest(
    rig: Rig, process: Watchdog, unreadable: OSError | bytes
) -> None:
    rig.order(1.0)
    rig.input.append(unreadable)
    assert not process.read_orders()
    assert rig.clock.now > START, "a lasting error must not make the process spin"
    rig.run(process, 2.0)
    assert rig.guest.signals == {SIGKILL: 1.0}


def test_a_predecessor_is_terminated_only_by_a_watchdog_that_can_enforce_an_order(
    rig: Rig, tmp_path: Path
) -> None:
    previous = FakeProcess(rig.clock)
    process = Watchdog(tmp_path, {previous: STAND_DOWN}, device=None)
    rig.run(process, 1.0)
    assert rig.output == ready(None)
    rig.tracker.is_complete = False
    rig.order(100.0)
    rig.run(process, 2.0)
    assert (previous.signals, saved_order(tmp_path)) == ({}, None)

    rig.tracker.is_complete = True
    rig.run(process, 3.0)

    assert previous.signals == {STAND_DOWN: 2.0, SIGCONT: 2.0}
    assert saved_order(tmp_path) == {"deadline": START + 100.0, "kill_at": None}
    assert json.loads((tmp_path / "watchdog.json").read_bytes())["pid"] == os.getpid()


def test_the_ready_line_waits_briefly_for_the_state_file(rig: Rig, process: Watchdog) -> None:
    block(process.state_worker)
    rig.order(100.0)
    rig.run(process, WRITE_TIMEOUT_S - 0.05)
    assert rig.output == b"ok\n"
    rig.run(process, WRITE_TIMEOUT_S + 0.05)
    assert rig.output == b"ok\n" + ready(100.0)


def test_the_guests_are_scanned_often_only_if_the_deadline_is_near_or_some_are_unknown(
    rig: Rig, process: Watchdog
) -> None:
    def scans_until(until_s: float) -> set[bool]:
        rig.tracker.scans.clear()
        rig.run(process, until_s)
        return set(rig.tracker.scans)

    rig.order(None)
    assert scans_until(1.0) == set()
    rig.order(5.0)
    assert scans_until(2.0) == {False}
    rig.tracker.is_complete = False
    assert scans_until(3.0) == {True}
    rig.tracker.is_complete = True
    assert scans_until(3.95) == {False}
    rig.run(process, 4.0)
    assert scans_until(4.5) == {True}
    rig.order(100.0)
    process.handle_signal(signal.SIGTERM, None)
    assert scans_until(5.0) == {False}
    rig.disconnect()
    assert scans_until(6.0) == {True}


@pytest.mark.parametrize(
    ("deadline_s", "kill_s", "finished_s"), [(None, None, 0.5), (7.0, None, 7.0), (1.0, 7.0, 7.0)]
)
def test_without_an_agent_it_exits_a_while_after_nothing_is_left_to_do(
    rig: Rig, process: Watchdog, deadline_s: float | None, kill_s: float | None, finished_s: float
) -> None:
    rig.order(deadline_s, kill_s)
    rig.disconnect()
    assert rig.run(process, 60.0) == pytest.approx(finished_s + EXIT_DELAY_S, abs=0.01)
    assert rig.guest.is_killed is (deadline_s is not None)
    assert rig.output == b""


@pytest.mark.parametrize("obstacle", ["unknown guests", "outdated file", "deadline"])
def test_without_an_agent_it_stays_while_it_is_needed(
    rig: Rig, process: Watchdog, obstacle: str
) -> None:
    rig.guest.is_killed, rig.tracker.is_complete = True, obstacle != "unknown guests"
    block(process.state_worker, is_blocked=obstacle == "outdated file")
    rig.order(30.0 if obstacle == "deadline" else 1.0)
    rig.disconnect()
    assert rig.run(process, 30.0) is None
    rig.tracker.is_complete = True
    block(process.state_worker, is_blocked=False)
    assert rig.run(process, 60.0) == pytest.approx(30.0 + EXIT_DELAY_S, abs=0.25)


@pytest.mark.parametrize("obstacle", ["", "agent", "guest", "launcher", "command", "other signal"])
def test_sigterm_counts_only_when_no_guest_is_left_or_can_start(
    rig: Rig, process: Watchdog, obstacle: str
) -> None:
    rig.guest.is_killed = obstacle != "guest"
    rig.tracker.launcher_gone_at = START - 1.0 if obstacle == "launcher" else math.inf
    rig.order(100.0, command=["kill"] if obstacle == "command" else [])
    if obstacle != "agent":
        rig.disconnect()
    if obstacle != "other signal":
        process.handle_signal(signal.SIGTERM, None)
    process.handle_signal(SIGCONT, None)
    assert (rig.run(process, 20.0) is None) is bool(obstacle)


def test_a_watchdog_that_stands_down_stops_no_guest_and_leaves_no_deadline(
    rig: Rig, process: Watchdog, tmp_path: Path
) -> None:
    rig.order(100.0)
    rig.run(process, 1.0)
    rig.order(0.0)
    for signum in (STAND_DOWN, SIGCONT):
        process.handle_signal(signum, None)
    assert rig.run(process, 2.0) is not None
    assert (rig.guest.signals, saved_order(tmp_path)) == ({}, {"deadline": None})


class Device:
    """Replaces `KernelDevice`. `error` returns the errno with which opening it fails at a time."""

    def __init__(self, rig: Rig, patch: pytest.MonkeyPatch) -> None:
        self.rig = rig
        self.error: Callable[[float], int] = lambda _now_s: 0
        self.timeout_s, self.fed_at, self.is_armed = 0, list[float](), False
        patch.setattr(watchdog, "KernelDevice", self.open)

    def open(self, path: str) -> Device:
        assert (path, self.is_armed) == ("/dev/fake", False)
        if error := self.error(self.rig.clock.now - START):
            raise OSError(error, "unusable")
        self.is_armed = True
        return self

    def set_timeout(self, timeout_s: int) -> int:
        self.timeout_s = timeout_s
        return timeout_s

    def feed(self) -> None:
        self.fed_at.append(self.rig.clock.now - START)

    def release(self) -> None:
        self.is_armed = False


@pytest.fixture
def device(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> Device:
    return Device(rig, monkeypatch)


def test_the_device_resets_the_machine_in_time_unless_the_guests_have_stopped(
    rig: Rig, device: Device, tmp_path: Path
) -> None:
    process = Watchdog(tmp_path, {}, device=("/dev/fake", 6))
    rig.order(20.0, last_s=1.0, device_timeout_s=8)
    rig.run(process, 19.0)
    assert rig.output == b"ok\n" + ready(20.0)
    assert 20.7 <= device.fed_at[-1] + device.timeout_s <= 21.0
    assert device.timeout_s == 8

    rig.run(process, 22.0)
    assert device.fed_at[-1] > 21.0
    rig.disconnect()
    assert rig.run(process, 60.0) is not None
    assert not device.is_armed


@pytest.mark.parametrize("has_device", [False, True])
def test_with_a_device_it_stops_the_guests_when_the_missing_agent_would_have(
    rig: Rig, device: Device, tmp_path: Path, has_device: bool
) -> None:
    process = Watchdog(tmp_path, {}, device=("/dev/fake", 6) if has_device else None)
    rig.order(20.0, last_s=1.5)
    rig.disconnect()
    rig.run(process, 21.0)
    assert rig.guest.signals == {SIGKILL: 18.5 if has_device else 20.0}
    assert device.is_armed is has_device


def test_a_device_that_does_not_respond_delays_the_ready_line_only_for_a_time(
    rig: Rig, device: Device, tmp_path: Path
) -> None:
    process = Watchdog(tmp_path, {}, device=("/dev/fake", 6))
    block(process.device_worker)
    rig.run(process, DEVICE_TIMEOUT_S - 0.1)
    assert (rig.output, device.is_armed) == (b"", False)
    rig.run(process, DEVICE_TIMEOUT_S + 0.1)
    assert rig.output == ready(None, "it is busy or does not respond")


@pytest.mark.parametrize(
    ("predecessor", "error", "is_armed"),
    [
        ("none", errno.EIO, False),
        ("exited", errno.EBUSY, False),
        ("exited", errno.EIO, True),
        ("running", errno.EBUSY, True),
    ],
)
def test_a_device_is_retried_for_as_long_as_a_predecessor_may_have_left_it_armed(
    rig: Rig, device: Device, tmp_path: Path, *, predecessor: str, error: int, is_armed: bool
) -> None:
    previous = FakeProcess(rig.clock)
    previous.is_killed = predecessor == "exited"
    process = Watchdog(tmp_path, {} if predecessor == "none" else {previous: SIGKILL}, device=None)

    def fail_for_a_minute(now_s: float) -> int:
        previous.is_killed |= now_s > 60.0 - DEVICE_RETRY_S / 2
        return error if now_s < 60.0 else 0

    device.error = fail_for_a_minute
    refusal = process.arm_device("/dev/fake", 6)

    assert (device.is_armed, "unusable" in refusal) == (is_armed, not is_armed)
    assert rig.clock.now - START == pytest.approx(60.0 if is_armed else DEVICE_RETRY_S, abs=0.6)
    assert ("unusable" in (process.refusal or "")) is (is_armed and error == errno.EIO)


def test_each_new_order_is_saved_and_a_failed_save_is_retried_without_an_agent(
    rig: Rig, process: Watchdog, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for deadline_s in (100.0, 101.0):
        rig.order(deadline_s)
        rig.run(process, deadline_s - 99.0)
        assert saved_order(tmp_path) == process.order.fields
    with monkeypatch.context() as patch:
        patch.setattr(process.state_worker, "_job", lambda: None)
        rig.order(102.0)
        rig.disconnect()
        rig.run(process, 3.0)
    rig.run(process, 4.0)
    assert saved_order(tmp_path) == process.order.fields


def test_a_device_is_not_opened_before_the_takeover_and_a_refused_one_is_disarmed(
    rig: Rig, device: Device, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    process = Watchdog(tmp_path, {FakeProcess(rig.clock): SIGKILL}, device=("/dev/fake", 6))
    rig.run(process, 1.0)
    assert not device.is_armed
    monkeypatch.setattr(device, "set_timeout", lambda timeout_s: timeout_s + 1)
    with monkeypatch.context() as patch:
        patch.setattr(device, "release", lambda: os.close(-1))
        rig.order(100.0)
        rig.run(process, 2.0)
    assert (device.is_armed, len(rig.log)) == (True, 1)
    rig.run(process, 3.0)
    assert (device.is_armed, device.fed_at) == (False, [])


def test_sigterm_ends_a_watchdog_without_a_deadline_immediately(
    rig: Rig, process: Watchdog
) -> None:
    rig.disconnect()
    process.handle_signal(signal.SIGTERM, None)
    assert rig.run(process, 1.0) is not None


@pytest.mark.parametrize("is_privileged", [True, False])
def test_the_process_reserves_its_resources_and_lists_those_that_are_denied(
    is_privileged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[object] = []

    def privileged(*arguments: object) -> None:
        calls.append(arguments)
        if not is_privileged:
            raise PermissionError

    def lock_memory(flags: int) -> int:
        calls.append(flags)
        return 0 if is_privileged else -1

    libc = SimpleNamespace(mallopt=lambda *x: calls.append(x), mlockall=lock_memory)
    limits = SimpleNamespace(
        RLIMIT_NOFILE="files", getrlimit={"files": (1, 9)}.get, setrlimit=privileged
    )
    monkeypatch.setattr(watchdog, "LIBC", libc)
    monkeypatch.setattr(watchdog, "resource", limits)
    monkeypatch.setattr(watchdog, "os", SimpleNamespace(nice=privileged, strerror=os.strerror))
    monkeypatch.setattr(watchdog, "threading", SimpleNamespace(stack_size=calls.append))

    failures = watchdog.reserve_resources()

    assert calls == [(-8, 1), 3, (-20,), ("files", (9, 9)), watchdog.STACK_BYTES]
    assert [x.split()[0] for x in failures] == ["cannot"] * (0 if is_privileged else 3)


def test_the_process_does_not_spin_if_waiting_for_input_fails(
    rig: Rig, process: Watchdog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "select", SimpleNamespace(select=failing(OSError)))
    process.agent.wait(0.25)
    assert rig.clock.now == START + 0.25


def test_a_hung_command_and_a_deleted_directory_do_not_prevent_the_exit(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subprocess, "run", failing(subprocess.TimeoutExpired("kill", 1.0)))
    process = Watchdog(tmp_path / "deleted", {}, device=None)
    process.log.worker.wake()
    rig.order(1.0, command=["kill"])
    rig.disconnect()
    assert rig.run(process, 60.0) == pytest.approx(1.0 + EXIT_DELAY_S, abs=0.2)
    assert process.log.worker.is_idle(), "the log was flushed"


def test_a_repeated_order_causes_no_write_and_no_faster_polling(
    rig: Rig, process: Watchdog, tmp_path: Path
) -> None:
    rig.order(100.0)
    rig.run(process, 1.0)
    (tmp_path / "watchdog.json").unlink()
    rig.tracker.scans.clear()
    rig.order(100.0)
    rig.run(process, 1.0 + 9.5 * watchdog.POLL_INTERVAL_S)
    assert (saved_order(tmp_path), len(rig.tracker.scans)) == (None, 10)
