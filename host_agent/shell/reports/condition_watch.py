"""Runs the probes of the guests' dependencies, and holds the conditions for the lease requests.

Problem: a probe of a broken dependency may never return. That must not delay the lease or another
probe, and must not consume more threads over time.

Mechanism: each probe runs in its own task. A round reads the results that the previous round has
started, and counts a probe that is still running as hanging. That probe is neither cancelled nor
started again. The lease loop only reads `conditions`.

A new agent does not know its SRs and networks, nor the conditions that its predecessor has
reported. It requests them with its lease, and reports no conditions until it has them. An inherited
condition is cleared like any other, after the probes have succeeded for a while.
"""

import asyncio
import errno
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from host_agent.core.control.conditions import (
    ROUND_INTERVAL_S,
    ROUNDS_TO_CHANGE,
    Histories,
    after_round,
    current_conditions,
    inherit,
    retract,
)
from host_agent.shell.ports.probes import Probe
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.process.event_loop import loop_time
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol.messages import HostDependencies
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import XenApiError

# Too short for the probe of an SR that was just unplugged to raise a condition.
REFRESH_INTERVAL_S: Final = 15.0
DETAIL_CHARACTERS_MAX: Final = 300
_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
_NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Run:
    """One call of a probe. `findings` is None until it has returned."""

    findings: Sequence[HostCondition] | None = None
    rounds: int = 0
    is_slow: bool = False


class ConditionWatch:
    """The probes and the conditions of this host.

    Attributes:
        conditions: The current conditions, or None until a leader has listed the dependencies.
    """

    def __init__(self, internal_errors: InternalErrorHandler) -> None:
        self.conditions: tuple[HostCondition, ...] | None = None
        self._internal_errors = internal_errors
        self._sources: list[Callable[[HostDependencies], Iterable[Probe]]] = []
        self._dependencies, self._refreshed_at = HostDependencies(), -math.inf
        self._probes: list[Probe] = []
        self._runs: dict[str, _Run] = {}
        self._histories: Histories = {}

    def add(self, *probes: Probe) -> None:
        """Add probes that run for as long as the agent does."""
        self.add_source(lambda _dependencies: probes)

    def add_source(self, source: Callable[[HostDependencies], Iterable[Probe]]) -> None:
        """Add a function that returns the probes for the host's current SRs, networks or disks."""
        self._sources.append(source)
        self._probes += source(self._dependencies)

    def own_conditions(self) -> tuple[HostCondition, ...]:
        """Return the current conditions, even if those of an earlier agent are still unknown."""
        return current_conditions(self._histories)

    def is_impaired(self, dependency: Dependency) -> bool:
        """Return whether a dependency hangs or fails. Of the hypervisor, only the daemon counts."""
        return any(
            x.dependency is dependency
            and x.failure in {Failure.HANGS, Failure.FAILS}
            and not (x.subject and dependency is Dependency.HYPERVISOR)
            for x in self.own_conditions()
        )

    def plugged_srs(self) -> tuple[StorageConfig, ...]:
        """Return the host's SRs, as a leader has last listed them."""
        return self._dependencies.srs

    def wants_dependencies(self) -> bool:
        """Return whether the next lease request should ask for the host's dependencies."""
        return loop_time() >= self._refreshed_at + REFRESH_INTERVAL_S

    def set_dependencies(self, dependencies: HostDependencies) -> None:
        """Probe these SRs and networks from now on. The first call also inherits the conditions."""
        self._refreshed_at = loop_time()
        informed = set() if self.conditions is None else {x.inherit for x in self._probes}
        self._dependencies = dependencies
        self._probes = [probe for source in self._sources for probe in source(dependencies)]
        if self.conditions is None:
            known = (*dependencies.conditions, *dependencies.disk_conditions)
            self._histories = {**self._histories, **inherit(known)}
            self.conditions = current_conditions(self._histories)
        for probe in self._probes:
            if probe.inherit is not None and probe.inherit not in informed:
                for condition in self._conditions_of(probe):
                    probe.inherit(condition.failure)

    def _conditions_of(self, probe: Probe) -> list[HostCondition]:
        keys = {(probe.dependency, subject) for subject in probe.subjects}
        return [x for x in self.conditions or () if x.key in keys]

    async def run(self) -> None:
        """Run a round every ROUND_INTERVAL_S, until cancelled."""
        self._runs.clear()
        async with asyncio.TaskGroup() as tasks:
            while True:
                for probe in self._probes:
                    # The result for a disk lasts long, and needs its inherited condition.
                    is_early = probe.dependency is Dependency.DISK and self.conditions is None
                    if probe.name not in self._runs and not is_early:
                        run = self._runs[probe.name] = _Run()
                        tasks.create_task(self._check(probe, run))
                await asyncio.sleep(ROUND_INTERVAL_S)
                self._finish_round()

    async def _check(self, probe: Probe, run: _Run) -> None:
        findings: Sequence[HostCondition] = ()
        with self._internal_errors.isolate(f"the probe of {probe.name}"):
            try:
                found = await probe.check()
                findings = self._unchanged(probe) if found is None else found
            # Python raises a RuntimeError if it cannot start a thread.
            except (OSError, XenApiError, RuntimeError) as error:
                findings = self._findings_after(error, probe)
        run.findings = findings

    def _unchanged(self, probe: Probe) -> list[HostCondition]:
        """Return the findings of a probe without a result: a disk keeps its condition."""
        own = (x for x in self.own_conditions() if x.subject in probe.subjects)
        return [x for x in own if x.dependency is probe.dependency is Dependency.DISK]

    def _findings_after(self, error: Exception, probe: Probe) -> list[HostCondition]:
        """Return the findings of a probe that has raised an error.

        A probe that lacks a thread or a descriptor has learned nothing about its dependency, whose
        conditions therefore stay as they are.
        """
        detail = f"{probe.name}: {_reason(error)}"[:DETAIL_CHARACTERS_MAX]
        number = error.errno if isinstance(error, OSError) else None
        if number in _NO_DESCRIPTOR or isinstance(error, RuntimeError):
            full = HostCondition(
                dependency=Dependency.PROCESSES, failure=Failure.FULL, detail=detail
            )
            return [full, *self._conditions_of(probe)]
        if probe.dependency is Dependency.DISK:
            return self._unchanged(probe)
        return probe.findings(Failure.FULL if number in _NO_SPACE else Failure.FAILS, detail)

    def _finish_round(self) -> None:
        """Apply the probes' results, and forget the calls that are to be repeated."""
        findings: list[HostCondition] = []
        retained = {name: run for name, run in self._runs.items() if run.findings is None}
        for probe in self._probes:
            if (run := self._runs.get(probe.name)) is None:
                continue
            run.rounds += 1
            if run.findings is None and probe.dependency is Dependency.DISK:
                findings += self._unchanged(probe)
            elif run.findings is None:
                run.is_slow = True
                findings += _hang_of(probe)
            elif run.findings:
                findings += run.findings
            elif run.is_slow and run.rounds <= ROUNDS_TO_CHANGE:
                self._histories = retract(self._histories, _hang_of(probe), run.rounds - 1)
            if run.rounds < probe.interval_rounds:
                retained[probe.name] = run
        self._runs = retained
        if findings or self._histories:
            self._histories = after_round(self._histories, findings)
            if self.conditions is not None:
                self._publish(current_conditions(self._histories))

    def _publish(self, conditions: tuple[HostCondition, ...]) -> None:
        before = {x.key: x.failure for x in self.conditions or ()}
        for each in conditions:
            if before.pop(each.key, None) is not each.failure:
                log.warning("condition.raised", dependency=each.dependency.value, why=each.detail)
        for dependency, subject in before:
            log.info("condition.cleared", dependency=dependency.value, subject=subject)
        self.conditions = conditions


def _hang_of(probe: Probe) -> list[HostCondition]:
    return probe.findings(Failure.HANGS, f"{probe.name} does not respond")


def _reason(error: Exception) -> str:
    if isinstance(error, XenApiError):
        return " ".join(filter(None, error.parameters)) or error.code
    return str(error)
