"""The request and the result of a failover forecast.

A forecast simulates failures of a pool's machines, starting from the pool's real state. It runs in
a separate process (`vmpool.simulator.forecast`), which `vmpool.client.forecast` starts. The result
is also the output of `vmpool ha forecast --json`. It contains names and times, and no secrets.
"""

from collections.abc import Container
from enum import StrEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from shared.forecast.assumptions import Assumption

TIME_LIMIT_S_DEFAULT: Final = 300
# The cases other than pairs continue for this long after the time limit, and are then left out too.
OVERTIME_S: Final = 3_000
# The largest number of machines that fail in a generated case.
PAIR: Final = 2


class CaseKind(StrEnum):
    """The failure that a case simulates."""

    MACHINE = "machine"  # One machine loses power.
    TOGETHER = "together"  # Several machines lose power simultaneously.
    SEQUENCE = "sequence"  # A second machine loses power after the first failover has finished.
    SWITCH = "switch"  # All machines are isolated from each other for a while.
    POWER = "power"  # All machines lose power, and boot again.


class Wait(Struct, frozen=True):
    """A part of a VM's downtime: its cause, such as "detection" or "boot", and its duration."""

    cause: str
    seconds: float


class VmForecast(Struct, frozen=True, kw_only=True):
    """The outcome of one case for a VM whose guest stops.

    If the guest stops more than once, this is the longest outage. Outages that overlap count as one.

    Attributes:
        vm: The VM's reference.
        priority: The restart priority: "restart" (protected), "best-effort", or "" (unprotected).
        host: The name of the host on which the VM ran before the failure.
        restarted_on: The name of the host on which it runs afterwards, or "" if it is still down.
        restart_s: The time from the failure until the guest is started. None if it is still down.
        downtime_s: The time from the failure until the guest has booted. None if it is still down.
        is_delayed: Whether the VM is still down at the end of the simulation, but waits for a timer
            or a retry, so that it may start later without an operator.
        is_boot_assumed: Whether the event log has no boot time for the VM.
        waits: The parts of the downtime, in order.
        reason: The reason why the VM is still down, in whole sentences. It names no other VM.
        data_loss_s: The age of the replica to which the VM fails over, and at least the
            replication interval. None if it uses no replica.
        rto_s: The VM's recovery time objective, or 0 if it has none.
    """

    vm: str
    name: str
    priority: str
    host: str
    restarted_on: str = ""
    restart_s: float | None = None
    downtime_s: float | None = None
    is_delayed: bool = False
    is_boot_assumed: bool = False
    waits: tuple[Wait, ...] = ()
    reason: str = ""
    data_loss_s: float | None = None
    rto_s: int = 0

    @property
    def is_protected(self) -> bool:
        """Whether the VM has the restart priority "restart"."""
        return self.priority == "restart"

    @property
    def stays_down(self) -> bool:
        """Whether the VM is not restarted without an operator."""
        return self.downtime_s is None and not self.is_delayed

    @property
    def is_at_risk(self) -> bool:
        """Whether the VM misses its objective, or is protected and still down."""
        return self.misses_objective or (self.is_protected and self.downtime_s is None)

    @property
    def misses_objective(self) -> bool:
        """Whether the VM has an objective, and is still down or was down for longer."""
        return self.rto_s > 0 and (self.downtime_s is None or self.downtime_s > self.rto_s)


class CaseForecast(Struct, frozen=True, kw_only=True):
    """The outcome of one simulated failure.

    Attributes:
        name: Identifies the case across forecasts: "a", "a+b" (simultaneously), "a,b" (in
            sequence), "switch-outage" or "power-failure", where a and b are names of machines.
        machines: The names of the machines that fail, in order. Empty if all are affected.
        is_tolerated: Whether the pool is configured to tolerate this number of machine failures.
            A single failure always counts as tolerated, and a failure of all machines never does.
        detection_s: The time from the failure until the pool records it, or None if it never does.
        fencing_s: The time from the failure until the pool may restart the host's VMs, or None.
        vms: The VMs whose guests stop. All other VMs keep running.
        defects: The invariants that vmpool violated in the simulation. If there are any, `vms` is
            empty, and the case predicts nothing.
        scenario: The text of the scenario file that the case has run.
    """

    name: str
    kind: CaseKind
    machines: tuple[str, ...] = ()
    is_tolerated: bool = False
    detection_s: float | None = None
    fencing_s: float | None = None
    vms: tuple[VmForecast, ...] = ()
    defects: tuple[str, ...] = ()
    scenario: str = ""


class Forecast(Struct, frozen=True, kw_only=True):
    """The result of a forecast.

    Attributes:
        pool: The reference of the simulated pool.
        sequence: The number of the last event of the simulated state.
        time_us: The time of that event, in microseconds since the Unix epoch.
        cases_skipped: The number of cases that did not run because of the time limit.
        tolerated_skipped: How many of those cases are within the tolerated failures.
        failures_to_tolerate: The pool's setting. No case has more than two failures, unless the
            request names them.
        vms_down: The protected VMs that are down before any failure, and so are in no case.
        assumed: The inputs that the event log does not provide.
        cpu_s: The CPU time of the forecast's process.
        memory_bytes: The peak resident memory of that process.
    """

    sequence: int
    time_us: int
    cases: tuple[CaseForecast, ...]
    pool: str = ""
    cases_skipped: int = 0
    tolerated_skipped: int = 0
    failures_to_tolerate: int = 0
    vms_down: tuple[VmForecast, ...] = ()
    assumed: tuple[Assumption, ...] = ()
    cpu_s: float = 0.0
    memory_bytes: int = 0

    @property
    def assumptions(self) -> tuple[str, ...]:
        """The text of each assumption."""
        return tuple(each.text for each in self.assumed)

    def restricted_to(self, vms: Container[str]) -> Forecast:
        """Return the forecast for a user who may see only the VMs with these references (I32).

        The text of a defect may name any VM, so it is replaced.
        """
        hidden = ("Repeat the case with --from-log to see the violated invariant.",)
        cases = tuple(
            replace(
                case,
                vms=tuple(x for x in case.vms if x.vm in vms),
                defects=hidden if case.defects else (),
            )
            for case in self.cases
        )
        return replace(self, cases=cases, vms_down=tuple(x for x in self.vms_down if x.vm in vms))


class ForecastRequest(Struct, frozen=True, kw_only=True):
    """The input of a forecast.

    Attributes:
        log: The path of a master's log replica, or of a file from `vmpool log export`.
        kill: The names or UUIDs of machines that fail simultaneously. Only this case then runs.
        case: The name of the only case to run, as in `CaseForecast.name`.
        time_limit_s: The real time after which no further pair of machines is simulated. All cases
            end OVERTIME_S later.
    """

    log: str
    kill: tuple[str, ...] = ()
    case: str = ""
    time_limit_s: float = TIME_LIMIT_S_DEFAULT


class ForecastProgress(Struct, frozen=True, tag="progress"):
    """A message from the forecast's process: `done` of `total` cases have finished."""

    done: int
    total: int


class ForecastRefused(Struct, frozen=True, tag="refused"):
    """The last message from a process that cannot make the forecast.

    `is_not_applicable` means that the input is valid, but that the pool has no failover to
    forecast.
    """

    reason: str
    is_not_applicable: bool = False


class ForecastFinished(Struct, frozen=True, tag="finished"):
    """The last message from a process that has made the forecast."""

    forecast: Forecast


ForecastMessage = ForecastProgress | ForecastRefused | ForecastFinished
