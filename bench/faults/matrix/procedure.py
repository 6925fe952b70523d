"""Runs one cell of the fault matrix on a pool, and compares the pool with the cell's expectations.

The times are those of the event loop, so they are virtual in the simulator.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from bench.faults.matrix.cells import GUESTS, HOSTS, Cell, DependencyFault, Guest, Variant

POLL_INTERVAL_S: Final = 0.5
ALERT_TIMEOUT_S: Final = 60.0
# Longer than the agent's wait before it restarts libvirtd, and than the delay after a storage loss.
FAULT_DURATION_S: Final = 130.0
# A condition ends 30 s after its fault, and a restart that has failed repeatedly waits up to 120 s.
RECOVERY_TIMEOUT_S: Final = 150.0


class GuestState(NamedTuple):
    """A VM according to the hypervisors: where it runs or is paused, and how often it has started."""

    running_on: Sequence[str]
    paused_on: Sequence[str]
    starts: int


class ActiveAlert(NamedTuple):
    """The fields of an active alert that say what it is about."""

    name: str
    about: str
    body: str


class MatrixPool(Protocol):
    """A pool with the HOSTS, GUESTS and settings of cells.py, in which HA is enabled."""

    async def inject(self, fault: DependencyFault, host: str) -> None:
        """Break a dependency of the host."""

    async def repair(self, fault: DependencyFault, host: str) -> None:
        """Remove the cause of the fault, and do nothing else."""

    async def set_power(self, host: str, *, is_on: bool) -> None:
        """Cut or restore the power of the host."""

    async def start_new_vm(self, host: str) -> str:
        """Create a VM with a disk and a NIC, and start it on the host. Return the error, or ""."""

    async def guests(self) -> dict[str, GuestState]:
        """Return the state of each of the GUESTS, by name."""

    async def alerts(self) -> list[ActiveAlert]:
        """Return the active alerts that were raised during the cell, and that can be resolved."""


@dataclass(slots=True)
class CellResult:
    """The unmet expectations of a cell, and its times. A time is None if the event did not occur.

    Attributes:
        alert_s: From the fault until the alert named all faulty hosts.
        restart_s: From the fault or, if later, the host's death until all restarted guests ran.
        recovery_s: From the repair until all guests ran, and the alert was resolved.
    """

    problems: list[str] = field(default_factory=list)
    alert_s: float | None = None
    restart_s: float | None = None
    recovery_s: float | None = None

    def __str__(self) -> str:
        times = (self.alert_s, self.restart_s, self.recovery_s)
        text = " / ".join("-" if seconds is None else f"{seconds:.0f}" for seconds in times)
        return "**failed**" if self.problems else text


class _Unmet(Exception):
    """The pool has missed the expectations in `args`, so the rest of the cell is skipped."""


async def run_cell(
    cell: Cell, pool: MatrixPool, *, duration_s: float = FAULT_DURATION_S
) -> CellResult:
    """Inject the cell's faults, repair them after `duration_s`, and check the pool throughout.

    The dead host stays off until the others have recovered. Faults may remain if a problem is found.
    """
    run = _CellRun(cell, pool)
    try:
        await run.break_hosts(duration_s)
        await run.repair_hosts()
    except _Unmet as unmet:
        run.result.problems += unmet.args
    return run.result


class _CellRun:
    """The state of one run. `guests` and `alerts` are the pool's latest responses."""

    def __init__(self, cell: Cell, pool: MatrixPool) -> None:
        self.cell, self.pool, self.result = cell, pool, CellResult()
        self.now = asyncio.get_running_loop().time
        self.began_at = self.now()
        self.guests: dict[str, GuestState] = {}
        self.alerts: list[ActiveAlert] = []
        self.dead_hosts: list[str] = []

    async def break_hosts(self, duration_s: float) -> None:
        """Inject the faults, and check the alert and the restarts for `duration_s`."""
        cell, result = self.cell, self.result
        for host in cell.faulty_hosts:
            await self.pool.inject(cell.fault, host)
        if cell.variant is Variant.ONE_LATE_DEATH:
            result.alert_s = await self._wait(self._missing_alerts, ALERT_TIMEOUT_S)
        for host in cell.dead_hosts:
            await self.pool.set_power(host, is_on=False)
            self.dead_hosts.append(host)
        died_at = self.now()
        while (elapsed_s := self.now() - self.began_at) < duration_s:
            await self._poll()
            if result.alert_s is None and not any(self._missing_alerts()):
                result.alert_s = self.now() - self.began_at
            must_last = result.alert_s is not None and not cell.fault.is_self_healing
            if must_last or (result.alert_s is None and elapsed_s > ALERT_TIMEOUT_S):
                self._fail(self._missing_alerts())
            if result.restart_s is None and self._has_restarted():
                result.restart_s = self.now() - died_at
        self._fail(self._missing_restarts() if cell.restart_hosts else iter(()))

    async def repair_hosts(self) -> None:
        """End the faults, and check that the pool recovers without an operator."""
        for host in self.cell.faulty_hosts:
            await self.pool.repair(self.cell.fault, host)
        self.result.recovery_s = await self._wait(self._recovery_problems, RECOVERY_TIMEOUT_S)
        for host in self.cell.surviving_faulty_hosts:
            if error := await self.pool.start_new_vm(host):
                self._fail(iter([f"a new VM does not start on {host}: {error}"]))
        for host in self.cell.dead_hosts:
            await self.pool.set_power(host, is_on=True)
        await self._wait(self._final_problems, RECOVERY_TIMEOUT_S)

    async def _wait(self, problems: Callable[[], Iterator[str]], timeout_s: float) -> float:
        """Poll the pool until there are no `problems`, and return the time that this took."""
        since = self.now()
        await self._poll()
        while any(problems()):
            if self.now() - since > timeout_s:
                self._fail(problems())
            await self._poll()
        return self.now() - since

    async def _poll(self) -> None:
        await asyncio.sleep(POLL_INTERVAL_S)
        self.guests, self.alerts = await self.pool.guests(), await self.pool.alerts()
        self._fail(text for guest in GUESTS for text in self._harm(guest))
        self._fail(self._false_alerts())

    def _fail(self, problems: Iterator[str]) -> None:
        if texts := [f"after {self.now() - self.began_at:.0f} s: {text}" for text in problems]:
            raise _Unmet(*texts)

    def _harm(self, guest: Guest) -> Iterator[str]:
        """Describe a split brain, and a stop or a restart that the cell does not justify."""
        state = self.guests[guest.name]
        if len(state.running_on) > 1:
            yield f"{guest.name} runs twice: {state}"
        if state.starts > 1 + self.cell.is_restarted(guest):
            yield f"{guest.name} was started too often: {state}"
        hosts = [*state.running_on, *(state.paused_on if self.cell.may_pause(guest) else ())]
        awaits_death = guest.host in self.cell.dead_hosts and guest.host not in self.dead_hosts
        if (awaits_death or not self.cell.is_restarted(guest)) and hosts != [guest.host]:
            yield f"{guest.name} has stopped on {guest.host}: {state}"

    def _cause_alerts(self) -> list[ActiveAlert]:
        fault = self.cell.fault
        alerts = (alert for alert in self.alerts if alert.name == fault.alert.name)
        return [alert for alert in alerts if fault.dependency in {None, alert.about}]

    def _missing_alerts(self) -> Iterator[str]:
        for host in self.cell.surviving_faulty_hosts:
            if not any(host in alert.body for alert in self._cause_alerts()):
                yield f"no alert {self.cell.fault.alert} names the cause on {host}: {self.alerts}"

    def _false_alerts(self) -> Iterator[str]:
        for host in (x for x in HOSTS if x not in self.cell.faulty_hosts):
            yield from (f"{x} blames {host}" for x in self._cause_alerts() if host in x.body)

    def _has_restarted(self) -> bool:
        states = [self.guests[x.name] for x in GUESTS if self.cell.is_restarted(x)]
        return bool(states) and all(x.running_on and x.starts > 1 for x in states)

    def _missing_restarts(self) -> Iterator[str]:
        hosts = self.cell.restart_hosts
        for guest in filter(self.cell.is_restarted, GUESTS):
            if not any(host in hosts for host in self.guests[guest.name].running_on):
                yield f"{guest.name} does not run on {' or '.join(hosts)}: {self.guests[guest.name]}"

    def _recovery_problems(self) -> Iterator[str]:
        yield from (f"{x} does not run: {y}" for x, y in self.guests.items() if not y.running_on)
        yield from (f"{alert} is still active" for alert in self._cause_alerts())

    def _final_problems(self) -> Iterator[str]:
        yield from self._recovery_problems()
        yield from (f"{alert} is still active" for alert in self.alerts)
