"""The real watchdog process under I/O faults, in takeovers, and when the machine shuts down.

The operations are not listed by hand. They are recorded from a run without faults, and each then
fails or blocks in a run of its own (`watchdog_io.c`).
"""

import json
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import asdict, replace
from fnmatch import fnmatch
from pathlib import Path

import anyio
import pytest

from host_agent.shell.lease import kernel_watchdog, watchdog_pipe
from host_agent.shell.lease.kernel_watchdog import Candidate, DeviceSearch, DeviceSelector
from host_agent.shell.lease.watchdog import BOOT_ID, EXIT_DELAY_S
from host_agent.shell.lease.watchdog_guests import is_frozen
from host_agent.shell.lease.watchdog_pipe import (
    HardwareWatchdog,
    NoWatchdog,
    PipeWatchdog,
    Targets,
    WatchdogError,
)
from host_agent.shell.lease.watchdog_takeover import find_watchdogs
from host_agent.shell.ports.watchdog import KILL_ALL, FencingOptions
from shared.hardware.host_facts import WatchdogState
from shared.protocol.fencing_exemptions import ALL_VMS, UnboundGuests
from tests.integration.agent.watchdogs import (
    SLEEPER,
    WAIT_S,
    device_holder,
    eventually,
    freezing,
    is_alive,
    is_running,
    kill_watchdogs,
    sleeper,
)
from tests.support.nats import frozen

FAULTS = ("fail", "block")
CONCURRENT_RUNS = 8
STATE_FILE = "* watchdog.*"
# A new process cannot learn its order or find its guests without these operations.
ESSENTIAL = ("read stdin", "* run", "* run/guest*.pid", "* /proc/N/stat")
# Long enough for a wrong action, which takes one iteration of the watchdog's loop.
SETTLE_S = 0.5


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    built = tmp_path_factory.mktemp("library") / "watchdog_io.so"
    source = Path(__file__).parents[2] / "support/watchdog_io.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", built, source], check=True)
    return built


@pytest.fixture(autouse=True)
def preloaded(library: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setattr(watchdog_pipe, "START_TIMEOUT_S", 2 * WAIT_S)
    monkeypatch.setattr(watchdog_pipe, "ACK_TIMEOUT_S", 2 * WAIT_S)


def distant() -> float:
    """Return a deadline that no test waits for."""
    return time.monotonic() + 10 * WAIT_S


class Host:
    """A data directory, a guest, a daemon that starts guests, and a watchdog device."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory, self.device, self._stack = directory, directory / "device", stack
        (directory / "run").mkdir(parents=True)
        (directory / "trace").touch()
        self.device.touch()
        self.guest, self.launcher = self.launch("guest"), self.launch("driver")
        self.targets = Targets(
            pid_files=(f"{directory}/run/guest*.pid",),
            process_name=SLEEPER,
            launcher_pid_file=f"{directory}/run/driver.pid",
        )

    def launch(self, name: str) -> subprocess.Popen[bytes]:
        process = self._stack.enter_context(sleeper())
        (self.directory / f"run/{name}.pid").write_text(str(process.pid))
        return process

    def agent(self, *, has_device: bool = True) -> PipeWatchdog:
        device = HardwareWatchdog(device=str(self.device), timeout_s=10, is_required=False)
        agent = PipeWatchdog(
            self.directory, lambda _unbound: self.targets, hardware=device if has_device else None
        )
        self._stack.push_async_callback(agent.close)
        return agent

    async def running_agent(self, deadline: float | None = None) -> tuple[PipeWatchdog, int]:
        """Return an agent whose watchdog has acknowledged a deadline, and the watchdog's PID."""
        agent = self.agent()
        await agent.start()
        (pid,) = self.watchdogs()
        await agent.set_deadline(deadline or distant())
        await eventually(agent.is_up_to_date)
        return agent, pid

    def watchdogs(self) -> list[int]:
        return [each.pid for each in find_watchdogs(self.directory)]

    def order(self, deadline: float) -> dict[str, object]:
        return {"deadline": deadline, **asdict(self.targets)}

    def expire_deadline(self) -> None:
        """Send an expired deadline to all watchdogs. An agent would also replace missing ones."""
        for pid in self.watchdogs():
            with suppress(OSError):
                Path(f"/proc/{pid}/fd/0").write_text(
                    json.dumps(self.order(time.monotonic())) + "\n"
                )

    def save_order(self, deadline: float) -> None:
        state = {"boot": BOOT_ID.read_text(), "order": self.order(deadline)}
        (self.directory / "watchdog.json").write_text(json.dumps(state))

    def inject(self, fault: str, operations: str) -> None:
        (self.directory / fault).symlink_to(operations)

    def repair(self, fault: str) -> None:
        (self.directory / fault).unlink()

    def traced(self, outcome: str) -> set[str]:
        *lines, _ = (self.directory / "trace").read_text().split("\n")
        return {line.partition(" ")[2] for line in lines if line.startswith(outcome)}

    def was_disarmed(self) -> bool:
        return b"V" in self.device.read_bytes()

    async def wait_until_fed(self) -> None:
        size = self.device.stat().st_size
        await eventually(lambda: self.device.stat().st_size > size)

    async def wait_until_killed(self) -> None:
        await eventually(lambda: not is_alive(self.guest))


@asynccontextmanager
async def a_host(directory: Path) -> AsyncIterator[Host]:
    async with AsyncExitStack() as stack:
        stack.callback(kill_watchdogs, directory)
        yield Host(directory, stack)


async def for_each_operation(
    directory: Path, scenario: Callable[[Host, str], Awaitable[None]]
) -> None:
    """Record the operations from start-up to a freeze, and run `scenario` for each on a new host."""
    async with a_host(directory / "recording") as host:
        agent, _ = await host.running_agent()
        await agent.set_deadline(time.monotonic(), freezing())
        last = {
            "write stderr",
            "write device",
            "rename watchdog.new",
            "close /proc/N/task/N/status",
        }
        await eventually(lambda: last <= host.traced("ok"))
        operations = sorted(host.traced("ok"))
    slots = anyio.Semaphore(CONCURRENT_RUNS)

    async def run(number: int, operation: str) -> None:
        async with slots, a_host(directory / str(number)) as host:
            try:
                await scenario(host, operation)
            except (AssertionError, OSError) as error:
                error.add_note(f"operation: {operation}")
                raise

    async with anyio.create_task_group() as tasks:
        for number, operation in enumerate(operations):
            tasks.start_soon(run, number, operation)


def is_essential(operation: str) -> bool:
    return any(fnmatch(operation, pattern) for pattern in ESSENTIAL)


def is_only_for_fencing(operation: str) -> bool:
    return operation.endswith(("stderr", "/status"))


# --- each operation in turn ---------------------------------------------------------------------


@pytest.mark.parametrize("fault", FAULTS)
async def test_no_fault_at_start_up_prevents_a_kill(fault: str, tmp_path: Path) -> None:
    """A process that cannot find its guests keeps trying."""

    async def scenario(host: Host, operation: str) -> None:
        host.save_order(time.monotonic())
        host.inject(fault, operation)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(host.agent().start)
            if is_essential(operation):
                await eventually(lambda: host.traced(fault))
                host.repair(fault)
            await host.wait_until_killed()
            tasks.cancel_scope.cancel()

    await for_each_operation(tmp_path, scenario)


@pytest.mark.parametrize("fault", FAULTS)
async def test_no_fault_in_a_takeover_leaves_the_deadline_unenforced(
    fault: str, tmp_path: Path
) -> None:
    async def scenario(host: Host, operation: str) -> None:
        _, first = await host.running_agent()
        await host.wait_until_fed()
        host.inject(f"{fault}.{first}", "nothing")
        host.inject(fault, operation)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(host.agent().start)
            await eventually(lambda: host.traced(fault) or is_only_for_fencing(operation))
            if is_essential(operation):
                # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
                await anyio.sleep(SETTLE_S)
            else:
                await eventually(lambda: not is_running(first))
            host.expire_deadline()
            await host.wait_until_killed()
            tasks.cancel_scope.cancel()
        # A device whose timeout cannot be set is unsuitable.
        assert not host.was_disarmed() or (fault, operation) == ("fail", "ioctl device")

    await for_each_operation(tmp_path, scenario)


@pytest.mark.parametrize("fault", FAULTS)
async def test_no_fault_while_fencing_prevents_a_freeze_or_a_kill(
    fault: str, tmp_path: Path
) -> None:
    async def scenario(host: Host, operation: str) -> None:
        if operation == "read stdin":
            return  # The next two tests cover it.
        guests = host.guest, host.launch("guest2")
        agent, pid = await host.running_agent()
        host.inject(fault, operation)
        await agent.set_deadline(time.monotonic(), freezing(2 * WAIT_S))
        await eventually(lambda: all(is_frozen(guest.pid) for guest in guests))
        if operation not in {"open device", "ioctl device"}:  # Only the start-up needs these.
            await eventually(lambda: host.traced(fault))
        await agent.set_deadline(time.monotonic())
        await eventually(lambda: not any(map(is_alive, guests)))
        assert host.watchdogs() == [pid]

    await for_each_operation(tmp_path, scenario)
    async with a_host(tmp_path / "all") as host:
        await scenario(host, "!(read stdin)")


async def test_the_last_order_is_enforced_if_no_other_can_be_read(tmp_path: Path) -> None:
    async with a_host(tmp_path) as host:
        await host.running_agent(time.monotonic() + 1.0)
        host.inject("fail", "*")
        await host.wait_until_killed()


async def test_an_order_that_arrives_during_a_short_stall_is_read_first(tmp_path: Path) -> None:
    async with a_host(tmp_path) as host:
        deadline = time.monotonic() + 2.0
        agent, _ = await host.running_agent(deadline)
        # Fixed delay: the stall begins shortly before the deadline.
        await anyio.sleep(max(0.0, deadline - SETTLE_S - time.monotonic()))
        host.inject("stall", "read stdin")
        await eventually(lambda: host.traced("stall"))
        await agent.set_deadline(distant())
        was_too_late = time.monotonic() >= deadline
        await eventually(lambda: time.monotonic() > deadline)

        host.repair("stall")

        await eventually(agent.is_up_to_date)
        # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
        await anyio.sleep(SETTLE_S)
        assert is_alive(host.guest) or was_too_late


@pytest.mark.parametrize("fault", FAULTS)
async def test_an_unreadable_pid_file_hides_no_other_guest(fault: str, tmp_path: Path) -> None:
    async with a_host(tmp_path) as host:
        agent, _ = await host.running_agent()
        host.inject(fault, "open run/guest.pid")
        await agent.set_deadline(time.monotonic())
        for number in range(6):
            host.guest = host.launch(f"guest{number}")
            await host.wait_until_killed()


async def test_a_stale_pid_file_that_names_a_thread_is_ignored(tmp_path: Path) -> None:
    """A watchdog that cannot complete its scan acknowledges no order, which costs the lease."""
    async with a_host(tmp_path) as host:
        host.targets = replace(host.targets, process_name="")
        with ThreadPoolExecutor() as threads:
            thread_id = threads.submit(threading.get_native_id).result()
            (tmp_path / "run/guest2.pid").write_text(str(thread_id))
            await host.running_agent()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("directory", ["task", "fd"])
async def test_a_guest_whose_threads_or_devices_are_unknown_is_killed(
    fault: str, directory: str, tmp_path: Path
) -> None:
    """Its CPUs would keep running if its main thread were waiting for storage, as would a device."""
    async with a_host(tmp_path) as host:
        host.inject(fault, f"open /proc/N/{directory}")
        agent, _ = await host.running_agent()
        await agent.set_deadline(time.monotonic(), freezing(2 * WAIT_S, last_s=0.0))
        await host.wait_until_killed()


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_guest_with_a_pci_device_is_killed_without_any_io(
    fault: str, tmp_path: Path
) -> None:
    with device_holder() as guest:
        async with a_host(tmp_path) as host:
            host.guest, host.targets = guest, replace(host.targets, process_name="")
            (tmp_path / "run/guest.pid").unlink()
            agent, _ = await host.running_agent()
            # Fixed delay: the first scans are urgent.
            await anyio.sleep(SETTLE_S)
            (tmp_path / "run/guest.pid").write_text(str(guest.pid))
            await eventually(lambda: "open /proc/N/task" in host.traced("ok"))
            host.inject(fault, "!(read stdin)")
            await agent.set_deadline(time.monotonic(), freezing(2 * WAIT_S, last_s=2 * WAIT_S))
            await host.wait_until_killed()


@pytest.mark.parametrize("options", [KILL_ALL, FencingOptions(last_s=1.0, kill_at=1e12)])
async def test_the_device_is_fed_after_the_deadline_only_if_the_guests_have_stopped(
    options: FencingOptions, tmp_path: Path
) -> None:
    async with a_host(tmp_path) as host:
        agent, _ = await host.running_agent(math.inf)
        host.inject("fail", "open run")
        await agent.set_deadline(time.monotonic(), options)
        await eventually(lambda: host.traced("fail"))
        size = host.device.stat().st_size
        # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
        await anyio.sleep(SETTLE_S)
        assert host.device.stat().st_size <= size + 1  # One write may have been under way.
        assert not agent.is_up_to_date()

        host.repair("fail")

        await host.wait_until_fed()
        await host.wait_until_fed()
        await eventually(lambda: is_frozen(host.guest.pid) or not is_alive(host.guest))


async def test_a_refused_device_is_disarmed_as_soon_as_that_is_possible(tmp_path: Path) -> None:
    """Opening the device has armed it, so it would reset a healthy machine."""
    async with a_host(tmp_path) as host:
        host.inject("fail", "@(ioctl|write) device")
        await host.running_agent()
        assert "write device" in host.traced("fail")
        host.repair("fail")
        await eventually(host.was_disarmed)


async def test_denied_resources_are_logged_without_delaying_a_kill(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async with a_host(tmp_path) as host:
        host.inject("fail", "reserve")
        host.inject("block", "write stderr")
        await host.running_agent(time.monotonic())
        await host.wait_until_killed()
        assert "write stderr" not in host.traced("ok")
        host.repair("block")
        # Lines are written in order, so this write follows those of the three earlier lines.
        await eventually(lambda: (tmp_path / "trace").read_text().count(" write stderr") > 3)
    logged = capfd.readouterr().err
    for step in ("lock its memory", "raise its priority", "raise its limit of open files"):
        assert f"watchdog: cannot {step}: " in logged


# --- takeovers ----------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", FAULTS)
async def test_takeovers_need_no_state_file_and_keep_the_device_armed(
    fault: str, tmp_path: Path
) -> None:
    async with a_host(tmp_path) as host:
        host.inject(fault, STATE_FILE)
        agent, pid = await host.running_agent()
        host.save_order(time.monotonic())
        for signum in (signal.SIGCONT, signal.SIGSTOP):
            os.kill(pid, signum)
            await agent.set_deadline(deadline := distant())
            await agent.close()
            agent = host.agent()

            assert await agent.start() == deadline

            await eventually(lambda: len(host.watchdogs()) == 1)
            assert host.watchdogs() != [pid]
            (pid,) = host.watchdogs()
            await host.wait_until_fed()
        assert is_alive(host.guest)
        assert not host.was_disarmed()


async def test_an_inherited_device_is_fed_once_it_can_be_opened(tmp_path: Path) -> None:
    """It is still armed, and would reset a healthy machine."""
    async with a_host(tmp_path) as host:
        agent, first = await host.running_agent()
        await agent.close()
        host.inject("fail", "open device")
        await host.agent().start()
        await eventually(lambda: not is_running(first))
        host.repair("fail")
        await host.wait_until_fed()


async def test_a_watchdog_stays_until_its_last_order_is_saved(tmp_path: Path) -> None:
    """The next agent would otherwise inherit the expired deadline."""
    async with a_host(tmp_path) as host:
        host.inject("fail", STATE_FILE)
        agent, _ = await host.running_agent(math.inf)
        host.save_order(time.monotonic())
        await agent.close()
        # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
        await anyio.sleep(EXIT_DELAY_S + 2 * SETTLE_S)
        assert await host.agent().start() == math.inf


async def test_a_state_file_that_cannot_be_read_does_not_prevent_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog_pipe, "STATE_FILE_TIMEOUT_S", SETTLE_S)
    async with a_host(tmp_path) as host:
        os.mkfifo(tmp_path / "watchdog.json")
        # Reads block for as long as the FIFO has a writer.
        with (tmp_path / "watchdog.json").open("r+b", buffering=0):
            await host.running_agent(time.monotonic())
            await host.wait_until_killed()


async def test_a_takeover_spares_the_watchdog_of_another_host(tmp_path: Path) -> None:
    async with a_host(tmp_path / "a") as host, a_host(tmp_path / "b") as other:
        _, pid = await other.running_agent()
        await host.running_agent()
        assert is_running(pid)


@pytest.mark.parametrize("has_watchdog", [True, False])
async def test_a_device_that_is_no_longer_wanted_is_disarmed(
    tmp_path: Path, *, has_watchdog: bool
) -> None:
    async with a_host(tmp_path) as host:
        host.inject("fail", STATE_FILE)
        agent, pid = await host.running_agent()
        await agent.close()
        await (host.agent(has_device=False) if has_watchdog else NoWatchdog(tmp_path)).start()
        await eventually(lambda: not is_running(pid))
        assert host.was_disarmed()
        assert is_alive(host.guest)


@pytest.mark.parametrize("interpreter", ["/bin/false", "/nonexistent"])
async def test_a_stalled_watchdog_remains_in_charge_if_no_successor_starts(
    interpreter: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_host(tmp_path) as host:
        agent, pid = await host.running_agent()
        monkeypatch.setattr(sys, "executable", interpreter)
        with pytest.raises(WatchdogError):
            await host.agent().start()
        monkeypatch.setattr(watchdog_pipe, "ACK_TIMEOUT_S", 0.0)
        async with frozen(pid):
            await agent.set_deadline(time.monotonic())
            await agent.set_deadline(distant())
            await eventually(agent.has_failed)

        await eventually(agent.is_up_to_date)

        assert not agent.has_failed()
        assert is_alive(host.guest)
        await agent.set_deadline(time.monotonic())
        await host.wait_until_killed()


# --- the shutdown of the machine ----------------------------------------------------------------


@pytest.mark.parametrize("last", ["guest", "launcher", "agent", "signal"])
async def test_the_watchdog_exits_at_shutdown_when_no_guest_is_left_or_can_start(
    last: str, tmp_path: Path
) -> None:
    async with a_host(tmp_path) as host:
        host.inject("block", f"@({STATE_FILE}|write stderr)")
        agent, pid = await host.running_agent()

        async def perform(step: str) -> None:
            if step == "agent":
                await agent.close()
            else:
                pids = {"guest": host.guest.pid, "launcher": host.launcher.pid, "signal": pid}
                os.kill(pids[step], signal.SIGTERM)

        for step in ("agent", "launcher", "signal", "guest"):
            if step != last:
                await perform(step)
        # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
        await anyio.sleep(2 * SETTLE_S)
        assert is_running(pid)
        assert not host.was_disarmed()

        await perform(last)

        await eventually(lambda: not is_running(pid))
        assert host.device.read_bytes().endswith(b"V")


async def test_an_unbound_guest_does_not_keep_the_watchdog_at_shutdown(tmp_path: Path) -> None:
    async with a_host(tmp_path) as host:
        host.targets = replace(host.targets, spared=(f"{tmp_path}/run/guest.pid",))
        agent, pid = await host.running_agent()
        await agent.close()
        host.launcher.kill()
        os.kill(pid, signal.SIGTERM)
        await eventually(lambda: not is_running(pid))
        assert is_alive(host.guest)


async def test_without_an_agent_the_guests_are_killed_well_before_the_device_expires(
    tmp_path: Path,
) -> None:
    """Hardware may expire early, and a reset would also stop the guests that are not bound."""
    async with a_host(tmp_path) as host:
        agent, _ = await host.running_agent()
        # The agent itself would have to stop the guests now.
        await agent.set_deadline(time.monotonic() + 2 * WAIT_S, FencingOptions(last_s=2 * WAIT_S))
        await eventually(agent.is_up_to_date)
        # Fixed delay: a wrong action would occur in this time, and its absence has no sign.
        await anyio.sleep(SETTLE_S)
        assert is_alive(host.guest)

        await agent.close()

        await host.wait_until_killed()
        await host.wait_until_fed()


# --- the selection of a device ------------------------------------------------------------------

HA_ON = FencingOptions(unbound=UnboundGuests(version=(1, 1)))
HA_OFF = FencingOptions(unbound=UnboundGuests(version=(1, 2), vms=(ALL_VMS,)))


class Machine:
    """A host whose agents select among `devices`. Loading softdog adds the host's own device."""

    def __init__(self, host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(watchdog_pipe, "ARM_DELAY_S", 0.0)
        monkeypatch.setattr(kernel_watchdog, "SEARCH_INTERVAL_S", 0.0)
        self.host, self.devices = host, list[Candidate]()
        self.systemd_device: str | None = ""
        self.agent = self._create_agent()

    async def restart_agent(self) -> None:
        await self.agent.close()
        self.agent = self._create_agent()
        await self.agent.start()

    def add_hardware(self) -> Path:
        device = self.host.directory / "hardware/device"
        device.parent.mkdir()
        device.touch()
        self.devices.insert(0, Candidate(path=str(device), driver="iTCO_wdt"))
        return device

    async def renew_until(self, options: FencingOptions, state: WatchdogState) -> None:
        """Send deadlines until the agent reports `state`, and only one process is left."""
        with anyio.fail_after(WAIT_S):
            while True:
                await self.agent.set_deadline(distant(), options)
                await anyio.sleep(0.05)
                if self.agent.kernel_watchdog().state is state and len(self.host.watchdogs()) == 1:
                    return

    def _create_agent(self) -> PipeWatchdog:
        search = DeviceSearch(
            list_devices=self.devices.copy,
            query_systemd_device=self._query_systemd,
            wait_for_drivers=lambda: None,
            load_softdog=self._load_softdog,
        )
        host = self.host
        return PipeWatchdog(
            host.directory, lambda _unbound: host.targets, devices=DeviceSelector(search.run)
        )

    def _query_systemd(self) -> str:
        if self.systemd_device is None:
            raise OSError("systemd does not respond")
        return self.systemd_device

    def _load_softdog(self) -> str:
        self.devices.append(Candidate(path=str(self.host.device), driver="", is_softdog=True))
        return ""


@asynccontextmanager
async def a_machine(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machine]:
    async with a_host(directory) as host:
        machine = Machine(host, monkeypatch)
        try:
            await machine.agent.start()
            yield machine
            assert is_alive(host.guest)
        finally:
            await machine.agent.close()


async def test_softdog_is_armed_only_while_high_availability_is_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_machine(tmp_path, monkeypatch) as machine:
        await machine.agent.set_deadline(distant())  # No lease has been granted yet.
        await machine.renew_until(HA_OFF, WatchdogState.HA_OFF)
        assert machine.devices == []

        await machine.renew_until(HA_ON, WatchdogState.SOFTDOG)
        await machine.host.wait_until_fed()

        await machine.renew_until(HA_OFF, WatchdogState.HA_OFF)
        assert machine.host.device.read_bytes().endswith(b"V")


@pytest.mark.parametrize("is_process_killed", [False, True])
async def test_a_new_agent_feeds_the_armed_device_without_a_lease_or_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_process_killed: bool
) -> None:
    async with a_machine(tmp_path, monkeypatch) as machine:
        host = machine.host
        await machine.renew_until(HA_ON, WatchdogState.SOFTDOG)
        if is_process_killed:
            await eventually(lambda: str(host.device) in (tmp_path / "watchdog.json").read_text())
            kill_watchdogs(tmp_path)
            await eventually(lambda: not host.watchdogs())
        machine.systemd_device = None

        await machine.restart_agent()

        await machine.renew_until(HA_ON, WatchdogState.UNKNOWN)
        await host.wait_until_fed()
        assert not host.was_disarmed()


async def test_late_hardware_replaces_softdog_until_systemd_claims_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_machine(tmp_path, monkeypatch) as machine:
        await machine.renew_until(HA_ON, WatchdogState.SOFTDOG)

        hardware = machine.add_hardware()
        await machine.renew_until(HA_ON, WatchdogState.HARDWARE)
        assert machine.host.device.read_bytes().endswith(b"V")

        machine.systemd_device = str(hardware)
        await machine.renew_until(HA_ON, WatchdogState.SOFTDOG)
        assert hardware.read_bytes().endswith(b"V")


@pytest.mark.parametrize("operation", ["open", "ioctl"])
async def test_softdog_replaces_hardware_that_does_not_work(
    operation: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_machine(tmp_path, monkeypatch) as machine:
        hardware = machine.add_hardware()
        machine.host.inject("fail", f"{operation} hardware/device")

        await machine.renew_until(HA_ON, WatchdogState.SOFTDOG)

        assert hardware.read_bytes() == (b"V" if operation == "ioctl" else b"")
        assert "Input/output error" in machine.agent.kernel_watchdog().detail
