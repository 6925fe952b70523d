"""The rounds in which the agent runs its probes."""

import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import product
from typing import Any, cast

import anyio

from host_agent.shell.ports.probes import Probe
from host_agent.shell.reports.condition_watch import ConditionWatch
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol.messages import HostDependencies
from vmpool.simulator.world.virtual_time import virtual

DETECTION_S = 36.0


@dataclass
class Subject:
    """A dependency whose probe takes `delay_s`, and then raises `error`, if any."""

    dependency: Dependency = Dependency.HYPERVISOR
    delay_s: float = 0.0
    error: Exception | None = None
    calls: int = 0
    bugs: list[str] = field(default_factory=list)

    async def check(self) -> None:
        self.calls += 1
        await asyncio.sleep(self.delay_s)
        if self.error:
            raise self.error


@asynccontextmanager
async def watching(*subjects: Subject, known: bool = True) -> AsyncIterator[ConditionWatch]:
    watch = ConditionWatch(InternalErrorHandler(lambda what, _: subjects[0].bugs.append(what)))
    watch.add(*(Probe(name=x.dependency, dependency=x.dependency, check=x.check) for x in subjects))
    if known:
        watch.set_dependencies(HostDependencies())
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch.run)
        yield watch
        tasks.cancel_scope.cancel()


def failures(watch: ConditionWatch) -> dict[Dependency, Failure]:
    assert watch.conditions is not None
    return {x.dependency: x.failure for x in watch.conditions}


@virtual
async def test_a_hanging_probe_runs_once_and_delays_no_other() -> None:
    hanging = Subject(delay_s=3_600.0)
    full = Subject(Dependency.SYSTEM_DISK, error=OSError(errno.ENOSPC, "full"))
    async with watching(hanging, full) as watch:
        await asyncio.sleep(DETECTION_S)
        expected = {Dependency.HYPERVISOR: Failure.HANGS, Dependency.SYSTEM_DISK: Failure.FULL}
        assert failures(watch) == expected
        await asyncio.sleep(600.0)
        assert hanging.calls == 1


@virtual
async def test_a_disk_keeps_its_condition_while_it_sleeps_hangs_or_fails_and_gets_none_for_that() -> (
    None
):
    failing = HostCondition(dependency=Dependency.DISK, failure=Failure.FAILS, subject="sda")
    sleeping, hanging, erring = Subject(), Subject(delay_s=3_600.0), Subject(error=OSError("I/O"))
    for subject, known in product((sleeping, hanging, erring), ((), (failing,))):
        async with watching(known=False) as watch:
            disk = {"dependency": Dependency.DISK, "subjects": ("sda",), "interval_rounds": 99}
            watch.add(Probe(name="sda", check=subject.check, **cast("Any", disk)))
            await asyncio.sleep(DETECTION_S)
            watch.set_dependencies(HostDependencies(disk_conditions=known))
            await asyncio.sleep(3 * DETECTION_S)
            assert watch.conditions == known


@virtual
async def test_a_slow_or_restarting_dependency_raises_nothing() -> None:
    slow, restarting = Subject(delay_s=24.0), Subject(Dependency.MEMORY)
    async with watching(slow, restarting) as watch:
        for second in range(300):
            restarting.error = OSError("down") if second % 37 < 24 else None
            await asyncio.sleep(1.0)
            assert watch.conditions == ()


@virtual
async def test_slow_probes_of_one_dependency_do_not_add_up_to_a_hang() -> None:
    async with watching(Subject(delay_s=16.0)) as watch:
        other = Subject(delay_s=21.0)
        watch.add(Probe(name="another", dependency=other.dependency, check=other.check))
        for _ in range(60):
            await asyncio.sleep(5.0)
            assert watch.conditions == ()


@virtual
async def test_a_condition_ends_although_its_dependency_stays_slow() -> None:
    subject = Subject(error=OSError("down"))
    async with watching(subject) as watch:
        await asyncio.sleep(DETECTION_S)
        subject.delay_s = 7.0
        await asyncio.sleep(DETECTION_S)
        assert failures(watch) == {Dependency.HYPERVISOR: Failure.FAILS}
        subject.error = None
        await asyncio.sleep(DETECTION_S + 10.0)
        assert failures(watch) == {}


@virtual
async def test_a_slow_probe_does_not_hide_the_failure_of_another() -> None:
    async with watching(Subject(delay_s=7.0)) as watch:
        other = Subject(delay_s=3_600.0)
        watch.add(Probe(name="another", dependency=other.dependency, check=other.check))
        await asyncio.sleep(DETECTION_S)
        assert failures(watch) == {Dependency.HYPERVISOR: Failure.HANGS}


@virtual
async def test_a_new_agent_retains_the_recorded_conditions_until_it_has_probed_them() -> None:
    recorded = (HostCondition(dependency=Dependency.HYPERVISOR, failure=Failure.HANGS),)
    async with watching(Subject(), known=False) as watch:
        await asyncio.sleep(101.0)
        assert [watch.conditions, watch.wants_dependencies()] == [None, True]
        for _ in range(5):
            watch.set_dependencies(HostDependencies(conditions=recorded))
            await asyncio.sleep(5.0)
            assert watch.conditions == recorded
        await asyncio.sleep(5.0)
        assert failures(watch) == {}


@virtual
async def test_a_probe_without_a_descriptor_neither_blames_nor_clears_its_dependency() -> None:
    healthy, broken = Subject(), Subject(Dependency.MEMORY, error=OSError("broken"))
    async with watching(healthy, broken) as watch:
        await asyncio.sleep(DETECTION_S)
        healthy.error = broken.error = OSError(errno.EMFILE, "too many open files")
        await asyncio.sleep(2 * DETECTION_S)
        expected = {Dependency.MEMORY: Failure.FAILS, Dependency.PROCESSES: Failure.FULL}
        assert failures(watch) == expected


@virtual
async def test_a_bug_in_a_probe_is_reported_and_stops_no_other() -> None:
    buggy, broken = Subject(error=KeyError()), Subject(Dependency.MEMORY, error=OSError("broken"))
    async with watching(buggy, broken) as watch:
        await asyncio.sleep(DETECTION_S)
        assert buggy.bugs == ["the probe of hypervisor"]
        assert failures(watch) == {Dependency.MEMORY: Failure.FAILS}
