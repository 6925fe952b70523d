"""The watchdog's list of guests is complete when it claims to be, and never has another process."""

import math
import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.lease import watchdog_guests
from host_agent.shell.lease.watchdog_guests import (
    READERS_PER_FILE_MAX,
    SCAN_AGE_S_MAX,
    SCAN_INTERVAL_S,
    URGENT_SCAN_INTERVAL_S,
    Guest,
    GuestTracker,
    freeze_process,
    is_frozen,
)
from tests.integration.agent.watchdogs import SLEEPER, sleeper
from tests.support.pool import until
from tests.unit.host_agent.shell.lease.manual_watchdog import (
    Clock,
    ManualWorker,
    failing,
    open_files,
)

Process = subprocess.Popen[bytes]


class Host:
    """A tracker of the PID files in `directory`, whose threads run only when the test says so."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.directory, self.clock, self.workers = directory, Clock(), list[ManualWorker]()
        patch.setattr(watchdog_guests, "time", self.clock)
        patch.setattr(watchdog_guests, "Worker", self._create_worker)
        self.tracker = GuestTracker(lambda _line: None)
        self.select()

    def select(self, **fields: object) -> None:
        patterns = [f"{self.directory}/*.pid", f"{self.directory}/missing/*.pid"]
        self.tracker.select({"pid_files": patterns, "process_name": SLEEPER, **fields})

    def write(self, name: str, pid: object) -> str:
        (self.directory / name).write_text(str(pid))
        return str(self.directory / name)

    def scan(self) -> list[int]:
        self.clock.now += 0.01
        self.tracker.scan()
        return sorted(guest.pid for guest in self.tracker.targets())

    def refresh(self, after_s: float, *, is_urgent: bool) -> bool:
        """Let time pass, request a scan, and return whether it has run."""
        self.clock.now += after_s
        self.tracker.refresh(is_urgent=is_urgent)
        has_run = self.workers[0].is_woken
        for worker in self.workers:
            worker.run()
        return has_run

    def _create_worker(self, *arguments: Any, **options: Any) -> ManualWorker:
        self.workers.append(ManualWorker(*arguments, **options))
        return self.workers[-1]


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(tmp_path, monkeypatch)


@pytest.fixture
def guest(host: Host) -> Iterator[Process]:
    with sleeper() as process:
        until(lambda: Path(f"/proc/{process.pid}/comm").read_text() == f"{SLEEPER}\n", what="exec")
        host.write("guest.pid", process.pid)
        yield process


def wait_for(process: Process, state: int) -> None:
    os.waitid(os.P_PID, process.pid, state | os.WNOWAIT)


def test_only_a_running_process_with_the_right_name_is_a_target(host: Host, guest: Process) -> None:
    for name, content in {
        "other.pid": os.getpid(),
        "empty.pid": "",
        "guest.txt": guest.pid,
    }.items():
        host.write(name, content)
    (host.directory / "directory.pid").mkdir()
    os.mkfifo(host.directory / "fifo.pid")
    assert host.scan() == [guest.pid]
    assert not host.tracker.are_all_gone()

    guest.kill()
    wait_for(guest, os.WEXITED)

    assert host.tracker.are_all_stopped()
    assert host.scan() == []
    assert host.tracker.are_all_gone()


def test_the_id_of_a_thread_is_not_taken_for_a_guest(host: Host) -> None:
    is_done = threading.Event()
    (thread := threading.Thread(target=is_done.wait)).start()
    host.tracker.select({"pids": [thread.native_id, os.getpid()]})
    try:
        assert host.scan() == [os.getpid()]
    finally:
        is_done.set()
        thread.join()


def test_a_pid_that_is_reused_just_before_its_pidfd_is_opened_is_no_target(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = iter((SLEEPER, "another"))
    monkeypatch.setattr(watchdog_guests, "_is_running", lambda _pid, name: next(names) == name)
    host.write("guest.pid", os.getpid())
    assert host.scan() == []


def test_a_pci_device_is_found_until_just_after_the_freeze_and_never_forgotten(
    host: Host, guest: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    def observe(*, is_stopped: bool, has_device: bool) -> bool:
        monkeypatch.setattr(watchdog_guests, "is_frozen", lambda _pid: is_stopped)
        monkeypatch.setattr(watchdog_guests, "has_pci_devices", {guest.pid: has_device}.get)
        host.refresh(1.0, is_urgent=True)
        return host.tracker.targets()[0].has_devices

    assert not observe(is_stopped=False, has_device=False)
    assert observe(is_stopped=True, has_device=True)
    assert observe(is_stopped=False, has_device=False)


def test_a_target_follows_its_pid_file(host: Host, guest: Process) -> None:
    host.select(process_name="")
    host.scan()
    first = host.tracker.targets()
    host.scan()
    assert host.tracker.targets() == first, "a guest keeps its pidfd and its observation"
    path = host.write("guest.pid", os.getpid())
    assert host.scan() == [os.getpid()]
    os.unlink(path)
    assert host.scan() == []


def test_a_new_order_applies_to_the_known_guests_without_a_scan(host: Host, guest: Process) -> None:
    host.select(spared=[f"{host.directory}/guest.pid"])
    assert host.scan() == []
    host.select()
    assert [each.pid for each in host.tracker.targets()] == [guest.pid]
    assert host.tracker.are_all_known()
    host.select(pid_files=[])
    assert host.tracker.targets() == []
    assert not any((host.tracker.are_all_known(), host.tracker.are_all_gone()))


def test_only_a_recent_scan_proves_that_all_guests_are_known(host: Host) -> None:
    assert not host.tracker.are_all_stopped()
    host.scan()
    host.clock.now += SCAN_AGE_S_MAX - 0.1
    assert host.tracker.are_all_stopped()
    host.clock.now += 0.2
    assert not any((host.tracker.are_all_stopped(), host.tracker.are_all_gone()))


def test_an_unreadable_pid_file_fails_the_scan_but_hides_no_guest(
    host: Host, guest: Process
) -> None:
    (host.directory / "a.pid").symlink_to("a.pid")
    with pytest.raises(OSError, match="symbolic links"):
        host.scan()
    assert [each.pid for each in host.tracker.targets()] == [guest.pid]
    assert not host.tracker.are_all_known()


def test_a_scan_that_was_blocked_undoes_nothing_that_a_later_scan_has_found(
    host: Host, guest: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.select(process_name="")
    host.scan()

    def read_late(_path: str) -> int:
        monkeypatch.setattr(watchdog_guests, "_read_pid", lambda _path: os.getpid())
        host.clock.now += 2 * SCAN_AGE_S_MAX
        host.scan()
        return 0

    monkeypatch.setattr(watchdog_guests, "_read_pid", read_late)
    assert host.scan() == [os.getpid()]
    assert host.tracker.are_all_known()


def test_a_pid_file_that_blocks_occupies_only_a_few_threads(
    host: Host, guest: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    readers: list[str] = []

    def block_during_the_next_scan(path: str) -> None:
        readers.append(path)
        host.scan()

    monkeypatch.setattr(watchdog_guests, "_read_pid", block_during_the_next_scan)
    with pytest.raises(TimeoutError):
        host.scan()
    assert len(readers) == READERS_PER_FILE_MAX < host.workers[0].threads


def test_scans_are_frequent_only_while_they_are_urgent(host: Host) -> None:
    assert host.refresh(0.0, is_urgent=False)
    assert not host.refresh(SCAN_INTERVAL_S - 0.1, is_urgent=False)
    assert host.refresh(0.2, is_urgent=False)
    assert not host.refresh(URGENT_SCAN_INTERVAL_S - 0.01, is_urgent=True)
    assert host.refresh(0.02, is_urgent=True)
    host.select()
    assert not host.refresh(0.0, is_urgent=False)
    host.select(pid_files=[])
    assert host.refresh(0.0, is_urgent=False)


def test_a_guest_counts_as_stopped_only_while_it_is_seen_frozen(host: Host, guest: Process) -> None:
    host.refresh(0.0, is_urgent=True)
    (target,) = host.tracker.targets()
    assert (target.threads, target.observation) == ([guest.pid], (host.clock.now, False))
    assert not host.tracker.are_all_stopped()

    assert target.freeze()
    wait_for(guest, os.WSTOPPED)
    host.refresh(1.0, is_urgent=True)

    assert host.tracker.are_all_stopped()
    target.has_devices = True
    assert not host.tracker.are_all_stopped(), "the device still writes"
    target.has_devices = False
    host.clock.now += 1.0
    assert (target.was_frozen_within(1.1), target.was_frozen_within(0.9)) == (True, False)
    host.refresh(SCAN_INTERVAL_S, is_urgent=False)
    assert not host.tracker.are_all_stopped()


def test_a_signal_to_a_guest_that_is_gone_does_not_count(guest: Process) -> None:
    target, stale = Guest(guest.pid), Guest(guest.pid)
    assert not any((target.is_killed, target.has_exited(), target.was_frozen_within(math.inf)))
    stale.threads = [os.getpid()]
    assert not stale.freeze(), "none of its threads was stopped"
    assert target.freeze()
    target.kill()
    assert guest.wait() == -signal.SIGKILL
    for each in (target, stale):
        each.kill()
    assert (target.is_killed, stale.is_killed, stale.has_exited()) == (True, False, True)
    assert not any((target.freeze(), freeze_process(guest.pid), is_frozen(guest.pid)))


@pytest.mark.parametrize("launcher", ["running", "unreadable", "exited", "none"])
def test_a_launcher_is_gone_only_if_a_later_scan_has_seen_that(host: Host, launcher: str) -> None:
    path = host.write("launcher", os.getpid() if launcher == "running" else "")
    host.select(launcher_pid_file={"unreadable": f"{path}/x", "none": ""}.get(launcher, path))
    assert not host.tracker.was_launcher_gone_after(-math.inf)
    host.scan()
    is_gone = launcher in ("exited", "none")
    assert host.tracker.was_launcher_gone_after(host.clock.now - 1.0) is is_gone
    assert not host.tracker.was_launcher_gone_after(host.clock.now)


STOP_PENDING = f"S\nSigPnd:\t{1 << signal.SIGSTOP - 1:016x}"
OTHERS_PENDING = f"R\nSigPnd:\t{0xFFFFFFFF ^ 1 << signal.SIGSTOP - 1:016x}"


@pytest.mark.parametrize(
    ("threads", "expected"),
    [
        ((STOP_PENDING, STOP_PENDING), True),
        ((STOP_PENDING, OTHERS_PENDING), False),
        ((OTHERS_PENDING, "T\nSigPnd:\t0"), True),
    ],
)
def test_a_process_is_frozen_if_one_thread_has_stopped_or_all_are_about_to(
    threads: tuple[str, ...], expected: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for thread, status in enumerate(threads, 1):
        (directory := tmp_path / f"proc/7/task/{thread}").mkdir(parents=True)
        (directory / "status").write_text(f"Name:\tqemu\nState:\t{status}\nShdPnd:\t0\n")
    monkeypatch.setattr(watchdog_guests, "Path", lambda path: Path(f"{tmp_path}{path}"))
    monkeypatch.setattr(watchdog_guests, "_list_threads", lambda _pid: [0, 1, 2])  # 0 has exited.
    assert is_frozen(7) is expected


def test_a_new_guest_is_observed_immediately_and_leaves_no_open_file(
    host: Host, guest: Process
) -> None:
    host.scan()
    host.workers[1].run()
    ((pidfd, threads),) = [(x.pidfd, x.threads) for x in host.tracker.targets()]
    assert (threads, f"{host.directory}/guest.pid" in open_files()) == ([guest.pid], False)
    host.write("guest.pid", "")
    host.scan()
    assert "pidfd" not in os.path.realpath(f"/proc/self/fd/{pidfd}")


@pytest.mark.parametrize(
    "call", [f"{watchdog_guests.__name__}.pidfd_open", "pathlib.Path.read_bytes"]
)
def test_a_guest_that_exits_during_a_scan_does_not_fail_it(
    host: Host, guest: Process, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    monkeypatch.setattr(call, failing(ProcessLookupError))
    assert (host.scan(), host.tracker.are_all_gone()) == ([], True)


def test_a_process_name_may_contain_parentheses(host: Host) -> None:
    script = "printf 'a(b) Z' > /proc/self/comm; kill -STOP $$"
    with subprocess.Popen(["sh", "-c", script]) as process:
        try:
            wait_for(process, os.WSTOPPED)
            host.select(pids=[process.pid], process_name="a(b)")
            assert host.scan() == [process.pid]
        finally:
            process.kill()


def test_a_pid_file_that_blocks_is_read_last(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    paths, reads = [host.write(name, "") for name in "ab"], list[str]()

    def block_once(path: str) -> int:
        reads.append(Path(path).name)
        if len(reads) == 1:
            host.scan()
        return 0

    host.select(pid_files=paths)
    monkeypatch.setattr(watchdog_guests, "_read_pid", block_once)
    host.scan()
    assert reads == ["a", "b", "a", "b"]


def test_a_freeze_fails_if_single_threads_cannot_be_stopped(
    guest: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert freeze_process(guest.pid)
    monkeypatch.setattr(watchdog_guests, "LIBC", object())
    assert not freeze_process(guest.pid)


@pytest.mark.parametrize(("error", "is_observed"), [(FileNotFoundError, True), (OSError, False)])
def test_a_guest_is_observed_only_if_all_files_that_it_still_has_open_are_known(
    host: Host, guest: Process, error: type[OSError], is_observed: bool
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "readlink", failing(error))
        host.refresh(0.0, is_urgent=True)
    assert [(bool(x.threads), x.has_devices) for x in host.tracker.targets()] == [
        (is_observed, False)
    ]
