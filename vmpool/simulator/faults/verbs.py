"""The verbs that name faults in scenarios and in `make faults`, such as "kill leader".

A role name such as "leader" is resolved when the fault is injected.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from shared.hardware.host_conditions import Failure
from vmpool.simulator.faults.dependencies import ALL_HOSTS, FAILURES, Impairment
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.messaging import (
    STALL_TARGETS,
    STREAMS,
    EventsLost,
    LeaderChange,
    ServerCrash,
    ServerCut,
    ServerPause,
    ServerSlow,
    StreamStall,
)
from vmpool.simulator.faults.san import (
    ControllerFailover,
    KeysLost,
    LateWrite,
    LvmStall,
    PathLoss,
    VolumeFull,
)
from vmpool.simulator.faults.schedule import (
    AgentCrash,
    AgentPause,
    AgentStop,
    BusOutage,
    CableCut,
    ClientDrops,
    ClockJump,
    CutOff,
    DiskFull,
    DiskLocks,
    FlakyLink,
    HostPause,
    HypervisorHang,
    MachineCopy,
    MachineStop,
    MasterCrash,
    MasterPause,
    MasterStop,
    PeersCut,
    PowerCut,
    SlowDisk,
    Split,
    StaleLocks,
    StorageStall,
    SwitchOutage,
)
from vmpool.simulator.memory.impairments import Component

# Names for masters by role, and for the nats-server that leads the log.
LEADER: Final = "leader"
STANDBY: Final = "standby"
LOG_LEADER: Final = "log-leader"
ANY_SERVER: Final = f"nats1|nats2|nats3|{LOG_LEADER}"


@dataclass(frozen=True, slots=True)
class Action:
    """A verb and its arguments, as written in a scenario."""

    verb: str
    arguments: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join((self.verb, *self.arguments))


@dataclass(frozen=True, slots=True)
class Verb:
    """The syntax of a verb, and the fault that it creates.

    Attributes:
        kinds: The kind of each argument, such as "host" or "number". "a|b" is a choice.
        fault: Creates the fault from the arguments.
        optional: The number of trailing arguments that may be omitted.
    """

    kinds: tuple[str, ...] = ()
    fault: Callable[..., Fault] | None = None  # None if only scenarios have this verb.
    optional: int = 0

    @property
    def required_count(self) -> int:
        """The number of required arguments."""
        return len(self.kinds) - self.optional

    @property
    def usage(self) -> list[str]:
        """The placeholder of each argument, for a usage message."""
        return [
            f"[{kind.upper()}]"
            if number >= self.required_count
            else kind
            if "|" in kind
            else kind.upper()
            for number, kind in enumerate(self.kinds)
        ]


def number_of(name: str) -> int:
    """Return the number at the end of a name, such as 2 for "host2", "master2" or "nats2"."""
    return int(name.lstrip("abcdefghijklmnopqrstuvwxyz"))


def _kill(who: str, loses: str = "0") -> Fault:
    if who.startswith("master"):
        return MasterCrash(at=0.0, master=number_of(who), loses_records=int(loses))
    return AgentCrash(at=0.0, host=number_of(who))


def _pause(who: str) -> Fault:
    if who.startswith("master"):
        return MasterPause(at=0.0, master=number_of(who))
    return AgentPause(at=0.0, host=number_of(who))


def _stop(who: str) -> Fault:
    if who.startswith("master"):
        return MasterStop(at=0.0, master=number_of(who))
    return AgentStop(at=0.0, host=number_of(who))


def _cut_off(who: str, direction: str = "") -> Fault:
    return CutOff(at=0.0, who=who, up=direction != "down", down=direction != "up")


def _flaky(who: str, *numbers: str) -> Fault:
    loss, duplication, delay_s_max = map(float, numbers)
    return FlakyLink(at=0.0, who=who, loss=loss, duplication=duplication, delay_s_max=delay_s_max)


def _impair(component: Component, failure: str, host: str = "") -> Fault:
    number = number_of(host) if host else ALL_HOSTS
    return Impairment(at=0.0, host=number, component=component, failure=Failure(failure))


# Such as "storage hangs host2". Without a host, all hosts are affected.
IMPAIRMENTS: Final = {
    component.value: Verb(("|".join(failures), "host"), partial(_impair, component), optional=1)
    for component, failures in FAILURES.items()
}
FAULTS: Final[dict[str, Verb]] = {
    **IMPAIRMENTS,
    "power-cut": Verb(("host",), lambda host: PowerCut(at=0.0, host=number_of(host))),
    "copy": Verb(
        ("host", "noticed|unnoticed"),
        lambda host, noticed="noticed": MachineCopy(
            at=0.0, host=number_of(host), is_noticed=noticed == "noticed"
        ),
        optional=1,
    ),
    "shut-down": Verb(("host",), lambda host: MachineStop(at=0.0, host=number_of(host))),
    "kill": Verb(("who", "number"), _kill, optional=1),
    "pause": Verb(("who",), _pause),
    "stop": Verb(("who",), _stop),
    "cut-off": Verb(("who", "up|down"), _cut_off, optional=1),
    "flaky": Verb(("who", "number", "number", "number"), _flaky),
    "freeze": Verb(("host",), lambda host: HostPause(at=0.0, host=number_of(host))),
    "hang": Verb(("host",), lambda host: HypervisorHang(at=0.0, host=number_of(host))),
    "deadlock": Verb(
        ("host",), lambda host: HypervisorHang(at=0.0, host=number_of(host), is_killable=True)
    ),
    "fill-disk": Verb(("who",), lambda who: DiskFull(at=0.0, who=who)),
    "peers-cut": Verb(("host",), lambda host: PeersCut(at=0.0, host=number_of(host))),
    "split": Verb(
        ("master", "host"),
        lambda master, host: Split(at=0.0, master=number_of(master), host=number_of(host)),
    ),
    "bus-outage": Verb((), lambda: BusOutage(at=0.0)),
    "switch-outage": Verb((), lambda: SwitchOutage(at=0.0)),
    "cable-cut": Verb(
        ("host", "keeps-storage|loses-storage"),
        lambda host, storage="": CableCut(
            at=0.0, host=number_of(host), loses_storage=storage == "loses-storage"
        ),
        optional=1,
    ),
    "storage-stall": Verb(("host",), lambda host: StorageStall(at=0.0, host=number_of(host))),
    "late-write": Verb(("host",), lambda host: LateWrite(at=0.0, host=number_of(host))),
    "path-loss": Verb(
        ("host", "one|all"),
        lambda host, paths="all": PathLoss(at=0.0, host=number_of(host), is_total=paths == "all"),
        optional=1,
    ),
    "controller-failover": Verb((), lambda: ControllerFailover(at=0.0)),
    "lvm-stall": Verb(("host",), lambda host: LvmStall(at=0.0, host=number_of(host))),
    "volume-full": Verb(("host",), lambda host: VolumeFull(at=0.0, host=number_of(host))),
    "lose-keys": Verb((), lambda: KeysLost(at=0.0)),
    "disk-locks": Verb((), lambda: DiskLocks(at=0.0)),
    "stale-locks": Verb(("host",), lambda host: StaleLocks(at=0.0, host=number_of(host))),
    "stall": Verb(("|".join(STALL_TARGETS),), lambda stream: StreamStall(at=0.0, stream=stream)),
    "server-kill": Verb(
        (ANY_SERVER,), lambda server: ServerCrash(at=0.0, server=number_of(server))
    ),
    "server-stop": Verb(
        (ANY_SERVER,), lambda server: ServerCrash(at=0.0, server=number_of(server), cleanly=True)
    ),
    "server-kill-storing": Verb(
        ("log|leader",), lambda stream: ServerCrash(at=0.0, server=0, storing=stream)
    ),
    "server-pause": Verb(
        (ANY_SERVER,), lambda server: ServerPause(at=0.0, server=number_of(server))
    ),
    "server-cut": Verb((ANY_SERVER,), lambda server: ServerCut(at=0.0, server=number_of(server))),
    "server-slow": Verb(
        (ANY_SERVER, "number"),
        lambda server, lag_s: ServerSlow(at=0.0, server=number_of(server), lag_s=float(lag_s)),
    ),
    "change-leader": Verb(
        ("|".join(STREAMS), ANY_SERVER),
        lambda stream, server: LeaderChange(at=0.0, stream=stream, server=number_of(server)),
    ),
    "lose-events": Verb(("number",), lambda count: EventsLost(at=0.0, count=int(float(count)))),
    "clock": Verb(
        ("master", "number"),
        lambda master, by_s: ClockJump(at=0.0, master=number_of(master), by_s=float(by_s)),
    ),
    "slow-disk": Verb(
        ("who", "number"), lambda who, flush_s: SlowDisk(at=0.0, who=who, flush_s=float(flush_s))
    ),
    "drop-answers": Verb(("number",), lambda share: ClientDrops(at=0.0, share=float(share))),
}
