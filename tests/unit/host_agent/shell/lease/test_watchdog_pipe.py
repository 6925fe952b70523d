"""The agent's side of the watchdog, with pipes whose other ends the test operates."""

import json
import math
import os
import signal
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest

from host_agent.shell.lease import watchdog_pipe, watchdog_takeover
from host_agent.shell.lease.kernel_watchdog import DeviceSelector
from host_agent.shell.lease.watchdog import BOOT_ID, STAND_DOWN
from host_agent.shell.lease.watchdog_pipe import (
    ACK_TIMEOUT_S,
    ARM_DELAY_S,
    PROCESSES_MAX,
    REPLACE_INTERVAL_S,
    START_TIMEOUT_S,
    HardwareWatchdog,
    NoWatchdog,
    PipeWatchdog,
    Targets,
    WatchdogError,
    _run_in_thread,
)
from host_agent.shell.lease.watchdog_takeover import (
    OrderMemory,
    RunningWatchdog,
    newest_order,
    saved_order,
)
from host_agent.shell.ports.watchdog import FencingOptions
from shared.hardware.host_facts import KernelWatchdog, WatchdogState
from shared.protocol.fencing_exemptions import ALL_VMS, UnboundGuests
from shared.settings.ha_timeout import TIMEOUT_S_MIN
from tests.unit.host_agent.shell.lease.manual_watchdog import (
    Clock,
    FakeProcess,
    failing,
    open_files,
)

SOFTDOG: Final = KernelWatchdog(state=WatchdogState.SOFTDOG, device="/dev/soft")
HA_ON: Final = FencingOptions(unbound=UnboundGuests(version=(1, 1)))
HA_OFF: Final = FencingOptions(unbound=UnboundGuests(version=(1, 2), vms=(ALL_VMS,)))


@dataclass
class Child:
    """The watchdog's ends of the pipes, its device arguments, and its signals for predecessors."""

    device: list[str]
    signals: list[int]
    stdin: int
    stdout: int
    has_exited: bool = False

    def orders(self) -> list[dict[str, Any]]:
        with suppress(BlockingIOError):
            return [json.loads(line) for line in os.read(self.stdin, 1 << 22).splitlines()]
        return []

    def acknowledge(self, ready: tuple[object, str] | None = None) -> list[dict[str, Any]]:
        orders = self.orders()
        line = f"ready {json.dumps(ready)}\n" if ready else ""
        os.write(self.stdout, (line + "ok\n" * len(orders)).encode())
        return orders


def run_now(call: Callable[[], None], *, closes: ExitStack) -> None:
    with closes:
        call()


class Machine:
    """Starts children that are ready immediately, unless `ready` is None."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.directory, self.clock, self.children = directory, Clock(), list[Child]()
        self.ready: tuple[object, str] | None = ("none", "")
        self.can_spawn, self.predecessors = True, list[RunningWatchdog]()
        self.stack, self.agents = ExitStack(), list[PipeWatchdog]()
        patch.setattr(watchdog_pipe, "time", self.clock)
        patch.setattr(watchdog_pipe, "_spawn_watchdog", self._spawn)
        patch.setattr(watchdog_pipe, "_run_in_thread", run_now)
        patch.setattr(watchdog_pipe, "find_watchdogs", lambda x: {directory: self.predecessors}[x])
        patch.setattr(watchdog_pipe, "newest_order", lambda _running: None)
        patch.setattr(watchdog_pipe, "Process", lambda pid: pid)
        patch.setattr(watchdog_pipe, "pidfd_open", lambda pid: pid)
        system = {"waitpid": self._waitpid}
        patch.setattr(watchdog_pipe, "os", SimpleNamespace(**vars(os) | system))

    def agent(self, **options: Any) -> PipeWatchdog:
        self.agents.append(PipeWatchdog(self.directory, lambda x: Targets(spared=x.vms), **options))
        return self.agents[-1]

    async def started_agent(self, **options: Any) -> PipeWatchdog:
        await (agent := self.agent(**options)).start()
        return agent

    def save(self, **order: object) -> None:
        state = {"boot": BOOT_ID.read_text(), "order": order}
        (self.directory / "watchdog.json").write_text(json.dumps(state))

    def _spawn(self, arguments: list[str], memory: list[int], **options: Any) -> int:
        assert (arguments[0], len(memory)) == (str(self.directory), 2)
        if not self.can_spawn:
            raise OSError("cannot fork")
        ends = [os.dup(options[name]) for name in ("stdin", "stdout")]
        for end in ends:
            self.stack.callback(os.close, end)
        self.children.append(
            Child(arguments[1:], [*options["predecessors"].values()], ends[0], ends[1])
        )
        if self.ready:
            os.write(ends[1], f"ready {json.dumps(self.ready)}\n".encode())
        return len(self.children)

    def _waitpid(self, pid: int, options: int) -> tuple[int, int]:
        assert options == os.WNOHANG
        return pid * self.children[pid - 1].has_exited, 0


@pytest.fixture(autouse=True)
def own_memory_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog_takeover, "MEMORY_FILE_NAME", str(uuid.uuid4()))


@pytest.fixture
async def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machine]:
    machine = Machine(tmp_path, monkeypatch)
    with machine.stack:
        yield machine
        for agent in machine.agents:
            await agent.close()
        for child in machine.children:
            child.orders()
            assert os.read(child.stdin, 1) == b"", "the agent has closed the pipe"


def own_memory() -> dict[str, Any] | None:
    return newest_order([RunningWatchdog(os.getpid(), cast("Any", None), "")])


async def test_an_order_is_sent_and_remembered_and_counts_once_all_are_acknowledged(
    machine: Machine,
) -> None:
    agent = await machine.started_agent(hardware=HardwareWatchdog(device="/dev/x", timeout_s=6))
    (child,) = machine.children
    assert (agent.is_up_to_date(), child.device, own_memory()) == (True, ["/dev/x", "6"], None)
    await agent.set_deadline(math.inf)
    (first,) = child.orders()
    options = FencingOptions(
        last_s=1.0, unbound=UnboundGuests(vms=("vm",)), device_timeout_s=9, kill_at=8.0
    )
    await agent.set_deadline(5.0, options)

    (second,) = child.acknowledge()

    assert (first["deadline"], first["kill_at"], agent.is_up_to_date()) == (None, None, False)
    changes = {"deadline": 5.0, "kill_at": 8.0, "last_s": 1.0, "device_timeout_s": 9}
    assert second == first | changes | {"device": "/dev/x", "spared": ["vm"]} == own_memory()
    for piece, is_complete in ((b"o", False), (b"k\n", True)):
        os.write(child.stdout, piece)
        assert agent.is_up_to_date() is is_complete


async def test_a_full_pipe_delays_only_the_newest_order(machine: Machine) -> None:
    agent, large = await machine.started_agent(), UnboundGuests(vms=("x" * 1_500_000,))
    await agent.set_deadline(1.0, FencingOptions(unbound=large))
    for deadline in (2.0, 3.0):
        await agent.set_deadline(deadline)
    (child,), data = machine.children, b""
    while data.count(b"\n") < 2:
        assert not agent.is_up_to_date()
        data += os.read(child.stdin, 1 << 22)
    assert [json.loads(line)["deadline"] for line in data.splitlines()] == [1.0, 3.0]
    os.write(child.stdout, b"ok\nok\n")
    assert agent.is_up_to_date()


async def test_a_watchdog_is_replaced_only_when_an_order_has_waited_too_long(
    machine: Machine,
) -> None:
    agent = await machine.started_agent()
    machine.ready = None
    for after_s, count in ((100.0, 1), (ACK_TIMEOUT_S - 0.1, 1), (0.2, 2)):
        machine.clock.now += after_s
        await agent.set_deadline(after_s)
        assert (len(machine.children), agent.has_failed()) == (count, False)
    old, new = machine.children
    await agent.set_deadline(7.0)
    assert [x["deadline"] for x in old.acknowledge()][-2:] == [0.2, 7.0]
    assert (new.signals, agent.is_up_to_date()) == ([signal.SIGKILL], False)
    assert agent.kernel_watchdog() == KernelWatchdog()
    assert [x["deadline"] for x in new.acknowledge(("none", ""))] == [0.2, 7.0]
    assert agent.is_up_to_date()


async def test_replacements_are_limited_and_the_second_one_costs_the_lease(
    machine: Machine,
) -> None:
    agent = await machine.started_agent()
    machine.children[0].has_exited, machine.ready = True, None
    assert not agent.has_failed()
    for attempt in range(1, PROCESSES_MAX + 3):
        await agent.set_deadline(1.0)
        machine.clock.now += START_TIMEOUT_S - 0.1
        await agent.set_deadline(1.0)
        assert (len(machine.children), agent.has_failed()) == (
            1 + min(attempt, PROCESSES_MAX),
            attempt > 1,
        )
        machine.clock.now += 0.2
    machine.children[-1].acknowledge(("none", ""))
    assert not agent.has_failed()


async def test_a_watchdog_that_cannot_be_started_is_tried_again_after_an_interval(
    machine: Machine,
) -> None:
    machine.can_spawn = False
    with pytest.raises(WatchdogError, match="failed to start"):
        await machine.started_agent()
    await (agent := machine.agents[0]).set_deadline(1.0)
    machine.can_spawn = True
    for after_s, has_failed in ((REPLACE_INTERVAL_S - 0.1, True), (0.2, False)):
        machine.clock.now += after_s
        await agent.set_deadline(1.0)
        assert agent.has_failed() is has_failed


async def test_a_watchdog_gets_no_successor_that_could_not_terminate_it(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts: list[Callable[[], None]] = []
    monkeypatch.setattr(watchdog_pipe, "_run_in_thread", lambda call, **_: starts.append(call))
    agent = machine.agent()
    for _ in range(2):
        await agent.set_deadline(1.0)
        machine.clock.now += START_TIMEOUT_S + 1.0
    assert (len(starts), agent.has_failed()) == (1, True)


async def test_an_order_is_sent_even_if_it_cannot_be_remembered(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = await machine.started_agent(devices=SOFTDOG)
    monkeypatch.setattr(os, "pwrite", lambda *_: os.close(-1))
    await agent.set_deadline(1.0)
    assert [x["deadline"] for x in machine.children[0].acknowledge()] == [1.0]
    assert (agent.is_up_to_date(), agent.kernel_watchdog()) == (True, SOFTDOG)


@pytest.mark.parametrize(("reported", "deadline"), [("none", None), (None, math.inf), (5, 5.0)])
async def test_a_start_passes_on_the_saved_order_and_terminates_each_predecessor_safely(
    machine: Machine, reported: object, deadline: float | None
) -> None:
    machine.save(deadline=5)
    machine.ready, devices = (reported, ""), ("", "/dev/x", "/dev/other")
    machine.predecessors = [RunningWatchdog(1, FakeProcess(machine.clock), x) for x in devices]
    assert (
        await machine.agent(hardware=HardwareWatchdog(device="/dev/x", timeout_s=6)).start()
        == deadline
    )
    (child,) = machine.children
    assert child.orders() == [{"deadline": 5}] == [own_memory()]
    assert child.signals == [signal.SIGKILL, signal.SIGKILL, STAND_DOWN]


@pytest.mark.parametrize("deadline", [5.0, None])
@pytest.mark.parametrize("is_running", [False, True])
async def test_only_a_dead_watchdog_with_a_deadline_is_revived(
    machine: Machine, deadline: float | None, is_running: bool
) -> None:
    await machine.agent().revive()
    machine.save(deadline=deadline)
    machine.predecessors = [RunningWatchdog(1, FakeProcess(machine.clock), "")] * is_running
    await machine.agent().revive()
    assert len(machine.children) == (deadline is not None and not is_running)
    assert own_memory() is None, "the agent has disconnected"


@pytest.mark.parametrize("is_required", [True, False])
async def test_a_refused_device_is_an_error_only_if_it_is_required(
    machine: Machine, is_required: bool
) -> None:
    machine.ready = ("none", "too slow")
    agent = machine.agent(
        hardware=HardwareWatchdog(device="/dev/x", timeout_s=6, is_required=is_required)
    )
    with pytest.raises(WatchdogError, match="/dev/x: too slow") if is_required else ExitStack():
        await agent.start()
    refused = KernelWatchdog(state=WatchdogState.UNAVAILABLE, detail="/dev/x: too slow")
    assert agent.kernel_watchdog() == (KernelWatchdog() if is_required else refused)


class Selector(DeviceSelector):
    """Finds SOFTDOG without a thread, unless that was refused or `error` is set."""

    def __init__(self) -> None:
        super().__init__(lambda _refused: SOFTDOG)

    def poll(self) -> None:
        refused = KernelWatchdog(state=WatchdogState.UNAVAILABLE, detail=str(self._refused))
        self.choice = None if self.error else refused if self._refused else SOFTDOG


def renewer(machine: Machine, agent: PipeWatchdog) -> Callable[..., Any]:
    async def renew(options: FencingOptions, after_s: float = 0.0) -> tuple[object, list[str]]:
        """Renew until a takeover would have ended. Return the state, and the device's arguments."""
        machine.clock.now += after_s
        for _ in range(3):
            await agent.set_deadline(1.0, options)
            machine.children[-1].acknowledge()
            for child in machine.children[:-1]:
                child.has_exited = True
        return agent.kernel_watchdog().state, machine.children[-1].device

    return renew


ARMED: Final = (WatchdogState.SOFTDOG, [SOFTDOG.device, str(TIMEOUT_S_MIN)])


async def test_a_device_is_armed_once_high_availability_has_been_on_for_a_while(
    machine: Machine,
) -> None:
    renew = renewer(machine, await machine.started_agent(devices=(selector := Selector())))
    for _ in range(2):
        assert (
            await renew(HA_ON)
            == await renew(HA_ON, ARM_DELAY_S - 0.1)
            == (WatchdogState.UNKNOWN, [])
        )
        assert await renew(HA_ON, 0.2) == await renew(FencingOptions(), 1.0) == ARMED
        assert await renew(HA_OFF, 1.0) == (WatchdogState.HA_OFF, [])
        assert (machine.children[-1].signals, selector.choice) == ([STAND_DOWN], None)
    await renew(HA_ON)
    selector.error = "systemd does not respond"
    assert await renew(HA_ON, ARM_DELAY_S) == (WatchdogState.UNAVAILABLE, [])
    assert machine.agents[0].kernel_watchdog().detail == selector.error


@pytest.mark.parametrize("was_armed", [False, True])
async def test_a_refused_device_is_abandoned_only_if_it_cannot_be_armed_already(
    machine: Machine, was_armed: bool
) -> None:
    machine.save(deadline=None, device=SOFTDOG.device if was_armed else "")
    machine.ready = ("none", "busy") if was_armed else ("none", "")
    renew = renewer(machine, await machine.started_agent(devices=Selector()))
    await renew(HA_ON)
    machine.ready = ("none", "busy")
    await renew(HA_ON, ARM_DELAY_S)
    assert await renew(HA_ON) == (WatchdogState.UNAVAILABLE, ARMED[1] if was_armed else [])
    machine.children[-1].acknowledge(("none", ""))
    detail = "" if was_armed else str({SOFTDOG.device: "busy"})
    assert machine.agents[0].kernel_watchdog().detail == detail


async def test_a_device_that_was_in_use_is_not_abandoned_if_a_replacement_cannot_open_it(
    machine: Machine,
) -> None:
    renew = renewer(machine, await machine.started_agent(devices=Selector()))
    await renew(HA_ON)
    assert await renew(HA_ON, ARM_DELAY_S) == ARMED
    machine.children[-1].has_exited, machine.ready = True, ("none", "busy")
    assert await renew(HA_ON) == await renew(HA_ON) == (WatchdogState.UNAVAILABLE, ARMED[1])


async def test_a_disabled_watchdog_makes_its_predecessors_stand_down(machine: Machine) -> None:
    machine.predecessors = [RunningWatchdog(1, process := FakeProcess(machine.clock), "")]
    disabled = NoWatchdog(machine.directory)
    assert await disabled.start() is None
    assert list(process.signals) == [STAND_DOWN, signal.SIGCONT]
    assert (disabled.is_up_to_date(), disabled.has_failed()) == (True, False)


def test_the_last_complete_order_survives_a_write_that_is_cut_short(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with ExitStack() as stack:
        stack.callback((memory := OrderMemory()).close)
        for order in (b'{"long order": 1}', b'{"long order": 2}', b'{"n": 3}'):
            memory.store(order)
        write = os.pwrite
        monkeypatch.setattr(os, "pwrite", lambda file, data, at: write(file, data[:-1], at))
        for _ in range(2):
            memory.store(b'{"n": 4}')
        assert own_memory() == {"n": 3}


@pytest.mark.parametrize(
    "state", ["garbage", "[]", "{}", '{"boot": "earlier", "order": {"deadline": 1}}', "no deadline"]
)
def test_a_damaged_or_outdated_state_file_has_no_order(state: str, tmp_path: Path) -> None:
    incomplete = json.dumps({"boot": BOOT_ID.read_text(), "order": {}})
    (tmp_path / "watchdog.json").write_text(incomplete if state == "no deadline" else state)
    assert saved_order(tmp_path) is None


async def test_replacements_leak_no_pipe_even_if_resources_are_exhausted(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = open_files()
    monkeypatch.setattr("fcntl.fcntl", failing(PermissionError))
    agent = await machine.started_agent()
    machine.stack.close()
    machine.children.clear()
    with monkeypatch.context() as patch:
        patch.setattr(f"{watchdog_pipe.__name__}.os.waitpid", failing(ChildProcessError))
        patch.setattr(watchdog_pipe, "_run_in_thread", _run_in_thread)
        patch.setattr("threading.Thread.start", failing(RuntimeError))
        await agent.set_deadline(1.0)
    assert agent.has_failed()
    assert [x for x in open_files() - before if x.startswith("pipe:")] == []


async def test_a_watchdog_that_lags_but_responds_is_not_replaced(machine: Machine) -> None:
    agent, large = await machine.started_agent(), UnboundGuests(vms=("x" * 200_000,))
    await agent.set_deadline(0.0, FencingOptions(unbound=large))
    for _ in range(3):
        await agent.set_deadline(1.0)
        machine.clock.now += ACK_TIMEOUT_S - 0.1
        os.write(machine.children[0].stdout, b"ok\n")
    assert [len(child.orders()) for child in machine.children] == [4]


async def test_a_start_fails_if_the_search_for_predecessors_times_out(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog_pipe, "START_TIMEOUT_S", 0.0)
    with pytest.raises(WatchdogError, match="timed out"):
        await machine.started_agent()


@pytest.mark.parametrize("is_ready", [False, True])
async def test_the_device_does_not_change_during_a_takeover(
    machine: Machine, is_ready: bool
) -> None:
    machine.save(deadline=None, device=SOFTDOG.device)
    agent = await machine.started_agent(devices=Selector())
    await agent.set_deadline(1.0, HA_ON)
    assert agent.kernel_watchdog() == SOFTDOG, "an inherited device needs no delay"
    machine.clock.now += ACK_TIMEOUT_S
    if not is_ready:
        machine.children[0].has_exited, machine.ready = True, None
    for _ in range(3):
        await agent.set_deadline(1.0, HA_OFF)
    assert [child.device for child in machine.children] == [ARMED[1]] * 2
    assert agent.kernel_watchdog() == KernelWatchdog()
