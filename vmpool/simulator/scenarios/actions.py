"""The actions that a scenario step can name in `do`.

Most are the faults that seeds also generate, and some exist only in scenarios. An action that has
no effect, such as pausing a dead process, is an error in the scenario.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from shared.xenapi.errors import DomainBuilderError, SrBackendFailure, VmMigrateFailed
from vmpool.simulator.faults.draw import GUEST_ACTIONS, HYPERVISOR_POINTS
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.schedule import (
    CutOff,
    DiskFull,
    FlakyLink,
    MachinePowerCut,
    PowerCut,
    SlowDisk,
    no_undo,
    start_fault,
)
from vmpool.simulator.faults.verbs import (
    ANY_SERVER,
    FAULTS,
    LEADER,
    LOG_LEADER,
    STANDBY,
    Action,
    Verb,
    number_of,
)
from vmpool.simulator.memory.fence_device import MemoryFenceDevice
from vmpool.simulator.world.cluster import Cluster

Undo = Callable[[], None]


class NoEffect(Exception):
    """A scenario's action cannot be started or ended, or would have no effect."""


ALL_FAULTS: Final = Action("all")
POWER_CUT: Final = "power-cut"
# Names for masters by role.
ROLES: Final = (LEADER, STANDBY)


class ActionRunner:
    """Starts and ends actions on one cluster.

    `vm_uuid` returns a VM's UUID for its name, and `leader` returns the name of the current leader.
    """

    def __init__(
        self, cluster: Cluster, *, vm_uuid: Callable[[str], str], leader: Callable[[], str]
    ) -> None:
        self.cluster = cluster
        self.vm_uuid = vm_uuid
        self.leader = leader
        self.active: dict[Action, Undo] = {}
        self._failures: list[tuple[str, str, str]] = []
        for host in cluster.hosts:
            host.fault_at = self._failure_hook(host.name)

    def start(self, action: Action) -> None:
        """Start an action, which stays in `active` until it is ended.

        The actions "guest" and "connect" are permanent, and never become active. A power cut first
        resumes a paused agent.

        Raises:
            NoEffect: the action is already active, or would have no effect.
        """
        if action in self.active:
            raise NoEffect(f"{action} is already active")
        arguments = tuple(
            map(self._resolve_role, VERBS[action.verb].kinds, action.arguments, strict=False)
        )
        if VERBS[action.verb].fault is None:
            undo = SCENARIO_ACTIONS[action.verb](self, arguments)
        else:
            fault = self._create_fault(action.verb, arguments)
            if isinstance(fault, PowerCut):
                self._resume_agent(fault.host)
            undo = start_fault(self.cluster, fault)
        if undo is no_undo:
            raise NoEffect(f"{action} has no effect, because its target is not running")
        if undo is not _permanent:
            self.active[action] = undo

    def _create_fault(self, name: str, arguments: tuple[str, ...]) -> Fault:
        """Return a verb's fault. The verbs number the hosts, but a real pool's hosts have names."""
        verb = VERBS[name]
        assert verb.fault is not None
        if name == POWER_CUT and self.cluster.machines:
            return MachinePowerCut(at=0.0, machine=arguments[0])
        numbered = {host.name: f"host{host.number}" for host in self.cluster.hosts}
        fault = verb.fault(
            *(
                numbered.get(argument, argument) if kind in {"host", "who"} else argument
                for kind, argument in zip(verb.kinds, arguments, strict=False)
            )
        )
        if isinstance(fault, CutOff | FlakyLink | SlowDisk | DiskFull):
            return replace(fault, who=arguments[0])
        return fault

    def _resolve_role(self, kind: str, argument: str) -> str:
        """Return a verb's argument, with a role such as "leader" replaced by its holder's name.

        `kind` is the argument's entry in `Verb.kinds`.

        Raises:
            NoEffect: the argument is "log-leader", and the event log's stream has no leader.
        """
        if kind == ANY_SERVER and argument == LOG_LEADER:
            broker = self.cluster.broker
            if (leads := broker.leaders[self.cluster.topics.log_stream]) is None:
                raise NoEffect("the stream of the event log currently has no leader")
            return f"nats{broker.nats.index(leads) + 1}"
        if kind in {"master", "who"} and argument in ROLES:
            leader = self.leader()  # According to the event log.
            others = (x.name for x in self.cluster.masters if x.name != leader)
            return leader if argument == LEADER else next(others)
        return argument

    def _resume_agent(self, host: int) -> None:
        """Resume the host's agent if it is paused, so that a power cut can kill it."""
        process = self.cluster.hosts[host - 1].process
        if process is not None and process.is_stopped and not process.is_dead:
            process.resume()

    def end(self, action: Action) -> None:
        """End an action, or all actions if `action` is ALL_FAULTS.

        Raises:
            NoEffect: the action is not active.
        """
        if action == ALL_FAULTS:
            while self.active:
                # End the oldest first, so that processes restart in the order in which they were
                # killed.
                self.active.pop(next(iter(self.active)))()
            return
        if action not in self.active:
            known = ", ".join(map(str, self.active)) or "none"
            raise NoEffect(f"{action} is not active; active actions: {known}")
        self.active.pop(action)()

    def end_if_active(self, action: Action) -> None:
        """End an action, unless the scenario has already ended it."""
        if action in self.active:
            self.end(action)

    def inject_failure(self, kind: str, point: str, host: str) -> Undo:
        """Make hypervisor or storage calls fail at a fault point, and return the undo function.

        Args:
            kind: "fail" for an error response, or "break" for an unavailable hypervisor.
            host: The name of a host, or "" for all hosts.
        """
        failure = kind, point, host
        self._failures.append(failure)
        return lambda: self._failures.remove(failure)

    def _failure_hook(self, host: str) -> Callable[[str], Exception | None]:
        def fault_at(point: str) -> Exception | None:
            for kind, target_point, target_host in self._failures:
                if target_point == point and target_host in ("", host):
                    self.cluster.on_fault_point(point, host)
                    return _failure(kind, point)
            return None

        return fault_at


def _failure(kind: str, point: str) -> Exception:
    if kind == "break":
        return HypervisorUnavailable(f"simulated at {point}")
    if point.startswith("storage."):
        return SrBackendFailure("", "", f"simulated at {point}")
    if point.startswith("migrate"):
        return VmMigrateFailed("", "", "", f"simulated at {point}")
    return DomainBuilderError(f"simulated at {point}")


def _permanent() -> None:
    """Do nothing. Returned for an action whose effect is permanent."""


def _guest_action(runner: ActionRunner, arguments: tuple[str, ...]) -> Undo:
    name, act = arguments
    vm_uuid, fabric = runner.vm_uuid(name), runner.cluster.fabric
    if vm_uuid not in [guest.vm_uuid for guest in fabric.running_guests()]:
        return no_undo
    runner.cluster.on_guest_action()
    acts = {
        "power_off": fabric.guest_power_off,
        "reboot": fabric.guest_reboot,
        "crash": fabric.guest_crash,
    }
    acts[act](vm_uuid)
    return _permanent


def _guest_load(runner: ActionRunner, arguments: tuple[str, ...]) -> Undo:
    """Set the load that each VCPU of a guest demands, given as (VM name, fraction)."""
    vm_uuid, fabric = runner.vm_uuid(arguments[0]), runner.cluster.fabric

    def set_load(demand: float | None) -> bool:
        is_running = vm_uuid in [guest.vm_uuid for guest in fabric.running_guests()]
        if is_running:
            fabric.set_guest_load(vm_uuid, demand)
        return is_running

    def restore() -> None:
        set_load(None)

    return restore if set_load(float(arguments[1])) else no_undo


def _failure_action(kind: str) -> Callable[[ActionRunner, tuple[str, ...]], Undo]:
    def start(runner: ActionRunner, arguments: tuple[str, ...]) -> Undo:
        return runner.inject_failure(kind, arguments[0], arguments[1] if len(arguments) > 1 else "")

    return start


def _redeliver_commands(runner: ActionRunner, arguments: tuple[str, ...]) -> Undo:
    """Record the commands to the host `arguments[0]`, and return a function that resends them all.

    A command that was lost then arrives for the first time.
    """
    broker, host = runner.cluster.broker, arguments[0]
    broker.redeliveries[host] = []

    def arrive() -> None:
        for deliver in broker.redeliveries.pop(host):
            deliver()

    return arrive


def _connect(runner: ActionRunner, arguments: tuple[str, ...]) -> Undo:
    """Connect a master or agent to a nats-server, given as (client name, server name).

    The client also prefers that server when it reconnects.
    """
    broker = runner.cluster.broker
    broker.pin_client(arguments[0], broker.nats[number_of(arguments[1]) - 1])
    return _permanent


def _fence_device(runner: ActionRunner, host: str) -> MemoryFenceDevice:
    uuid = next(x.uuid for x in runner.cluster.hosts if x.name == host)
    device = runner.cluster.fence_devices.get(uuid)
    if device is None:
        raise NoEffect(f"{host} has no fence device: set fence_devices = true in the pool")
    return device


def _miswire_fence_device(runner: ActionRunner, arguments: tuple[str, ...]) -> Undo:
    """Connect the host's fence device to an unused outlet that is switched off."""
    device = _fence_device(runner, arguments[0])
    is_on, switch = device.is_on, device.switch
    device.is_on, device.switch = lambda: False, lambda _is_on: None

    def rewire() -> None:
        device.is_on, device.switch = is_on, switch

    return rewire


def _fail_fence_device(runner: ActionRunner, arguments: tuple[str, ...]) -> Undo:
    """Make the host's fence device unreachable."""
    device = _fence_device(runner, arguments[0])
    device.is_failing = True
    return lambda: setattr(device, "is_failing", False)


def _slow_fence_device(runner: ActionRunner, arguments: tuple[str, ...]) -> Undo:
    """Delay the responses of a host's fence device, given as (host name, seconds)."""
    device = _fence_device(runner, arguments[0])
    usual_s, device.delay_s = device.delay_s, float(arguments[1])
    return lambda: setattr(device, "delay_s", usual_s)


STORAGE_POINTS: Final = ("attach", "detach", "scan", "make", "delete", "resize")
EVERY_POINT: Final = "|".join(
    dict.fromkeys(
        (
            *HYPERVISOR_POINTS,
            *("pause", "unpause", "unpause.answer", "request_shutdown", "describe"),
            *("suspend", "suspend.answer", "resume", "resume.answer"),
            *(f"storage.{point}" for point in STORAGE_POINTS),
        )
    )
)

# The functions that start the actions which have no `Fault` class.
SCENARIO_ACTIONS: Final[dict[str, Callable[[ActionRunner, tuple[str, ...]], Undo]]] = {
    "connect": _connect,
    "commands-again": _redeliver_commands,
    "fail": _failure_action("fail"),
    "break": _failure_action("break"),
    "guest": _guest_action,
    "load": _guest_load,
    "fence-fail": _fail_fence_device,
    "fence-miswire": _miswire_fence_device,
    "fence-slow": _slow_fence_device,
}
VERBS: Final[dict[str, Verb]] = FAULTS | {
    "connect": Verb(("who", ANY_SERVER)),
    "commands-again": Verb(("host",)),
    "fence-fail": Verb(("host",)),
    "fence-miswire": Verb(("host",)),
    "fence-slow": Verb(("host", "number")),
    "fail": Verb((EVERY_POINT, "host"), optional=1),
    "break": Verb((EVERY_POINT, "host"), optional=1),
    "load": Verb(("vm", "number")),
    "guest": Verb(("vm", "|".join(GUEST_ACTIONS))),
}
