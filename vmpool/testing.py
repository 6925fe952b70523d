"""Failover tests for your own pool, with pytest and Hypothesis (docs/how-to/test-failover.md).

    pool = pool_fixture("pool.savepoint")

    @failover_settings
    @given(data=st.data())
    def test_every_protected_vm_is_back_within_its_rto(pool, data):
        pool.simulate(*data.draw(power_failures(pool))).assert_within_rto()

The tests run vmpool's masters and agents on virtual time, and never contact the pool. Downtimes have
the same definition and assumptions as in `vmpool ha forecast`.

A test that would check nothing raises `InvalidTest` instead of passing
(docs/design/placement.md#the-forecast). This module is not a pytest plugin, so it has no effect on
test suites that do not import it.

Generated failures are permanent by default, and Hypothesis discards those that stop no protected
VM. A failed assertion saves its scenario. A pytest plugin would rewrite the assertions of any
user's package named `shared`.
"""

import gc
import math
import os
import re
import shlex
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import lru_cache
from itertools import groupby
from pathlib import Path
from typing import Final, NoReturn

from pool_master.core.ha.planner import ALIVE, is_protected
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.state.vm import Vm
from shared.forecast.assumptions import Topic
from shared.forecast.results import VmForecast
from shared.process.extras import install_command
from shared.settings.definitions import RTO
from vmpool.simulator.forecast.cases import FAULT_AT_S, SETTLE, Step, format_scenario, power_loss
from vmpool.simulator.forecast.outcomes import play_failures
from vmpool.simulator.forecast.run import check_pool, failure_assumptions
from vmpool.simulator.runs.incident import IncidentError, load_incident
from vmpool.simulator.runs.simulation import reduce_garbage_collection, suppress_logging
from vmpool.simulator.scenarios.downtimes import downtimes_of
from vmpool.simulator.scenarios.expectations import describe_excess
from vmpool.simulator.scenarios.real_names import RealNames
from vmpool.simulator.scenarios.scenario import DOWNTIME_LIMIT

try:
    import pytest
    from hypothesis import HealthCheck, Phase, currently_in_test_context, reject, settings
    from hypothesis import strategies as st
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"vmpool.testing needs {error.name}; run {install_command('pytest hypothesis', 'testing')}",
        name=error.name,
    ) from error

__all__ = [
    "Failover",
    "InvalidTest",
    "PowerFailure",
    "SimulatedPool",
    "VmForecast",
    "failover_settings",
    "pool_fixture",
    "power_failures",
]

SCENARIO_DIRECTORY: Final = Path("failover-scenarios")
TIME_S_MAX: Final = 3_600
# The ranges of generated failures. They cover every phase of a failover with the default timeout.
GENERATED_START_S_MAX: Final = 180
GENERATED_DURATIONS_S: Final = (30, 300)
# Hypothesis repeats examples while it shrinks a failure, and each simulation takes seconds.
CACHED_RESULTS_MAX: Final = 128
LISTED_VMS_MAX: Final = 20
FILE_STEM_CHARACTERS_MAX: Final = 100

failover_settings: Final = settings(
    max_examples=100,
    deadline=None,
    # The explanation of a failure would take hundreds of simulations.
    phases=[phase for phase in Phase if phase is not Phase.explain],
    # A test has one scenario file, which the last failing example writes: the minimal one.
    report_multiple_bugs=False,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
"""Hypothesis settings for simulations. To change one: `settings(failover_settings, ...)`."""


class InvalidTest(Exception):
    """A test cannot run, or would pass without checking anything. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class PowerFailure:
    """A machine loses power, with its host, master and nats-server.

    Attributes:
        machine: The machine's name or UUID.
        at_s: The time of the failure, in whole seconds from the beginning of the test.
        lasts_s: The whole seconds until its services run again, or None if it stays off.
        fence_device_responds: Whether its fence device has its own power supply, as a PDU has.
    """

    machine: str
    _: KW_ONLY
    at_s: int = 0
    lasts_s: int | None = None
    fence_device_responds: bool = False

    def __post_init__(self) -> None:
        lasts_s = 1 if self.lasts_s is None else self.lasts_s
        for name, seconds, least in (("at_s", self.at_s, 0), ("lasts_s", lasts_s, 1)):
            if seconds not in range(least, TIME_S_MAX + 1):
                raise InvalidTest(
                    f"invalid {name} {seconds!r}: use whole seconds from {least} to {TIME_S_MAX}"
                )

    def __str__(self) -> str:
        duration = "" if self.lasts_s is None else f" for {self.lasts_s} s"
        return f"{self.machine} loses power at {self.at_s} s{duration}"


class SimulatedPool:
    """A real pool's state, from which any number of simulations can start.

    Args:
        path: A file from `vmpool log savepoint` or `vmpool log export`.

    Attributes:
        machines: The names of all machines, including those that run no VMs.
        protected_vms: The names of the protected VMs.
        failures_to_tolerate: The pool's setting, and at least 1.

    Raises:
        InvalidTest: The file is unreadable, high availability is off, no VM is protected, or a host
            or a protected VM is already down.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path).absolute()
        try:
            with suppress_logging():
                self._incident = load_incident(self.path)
            check_pool(self._incident)
        except IncidentError as error:
            raise InvalidTest(f"cannot test the pool: {error}") from None
        state = self._incident.pool
        self._protected = [vm for vm in state.vms.values() if is_protected(vm)]
        down = [vm.config.name_label for vm in self._protected if vm.power_state not in ALIVE]
        if down:
            raise InvalidTest(
                f"cannot test the pool, because these are already down: {_join(down)}; save its "
                "state again when they have recovered"
            )
        self.machines = tuple(machine.name for machine in self._incident.machines)
        self.protected_vms = tuple(vm.config.name_label for vm in self._protected)
        self.failures_to_tolerate = max(1, state.record.ha_host_failures_to_tolerate)
        self._play = lru_cache(CACHED_RESULTS_MAX)(self._play_uncached)

    def __repr__(self) -> str:
        return f"SimulatedPool({str(self.path)!r})"

    def host_of(self, vm: str) -> str:
        """Return the name of the machine that runs the VM with this name or UUID.

        Raises:
            InvalidTest: No running VM, or more than one VM, has this name or UUID.
        """
        return self._incident.pool.hosts[self._running_vm(vm).resident_on].name_label

    def simulate(self, *failures: PowerFailure, expects_outage: bool = True) -> Failover:
        """Simulate the failures until the pool restarts no more VMs, and return the result.

        Failures that stop no protected VM test nothing. Hypothesis then discards the example, and
        fails if it finds no other. Outside Hypothesis, the call raises `InvalidTest`.

        Args:
            expects_outage: False to allow such failures, as for a test that no VM stops.

        Raises:
            InvalidTest: There is no failure, a machine is unknown or fails twice, or no protected
                VM stops.
            AssertionError: vmpool has violated one of its invariants, which is a bug in vmpool.
        """
        __tracebackhide__ = True
        steps = self._steps(failures)
        result = Failover(self, failures, (), tuple(steps))
        vms, defects = self._play(format_scenario(self._incident, result.title, steps))
        if defects:
            raise result._failure(["vmpool has violated an invariant; report this bug", *defects])
        if expects_outage and not any(vm.is_protected for vm in vms):
            _discard(
                f"no protected VM stops if {result.title}, so no failover was tested; fail another "
                "machine, or pass expects_outage=False"
            )
        return Failover(self, failures, vms, tuple(steps))

    def single_failures(self, *, fence_device_responds: bool = False) -> Iterator[Failover]:
        """Simulate the failure of each machine, and yield the results in which a protected VM stops.

        There is at least one, because the pool has a running protected VM.
        """
        for machine in self.machines:
            failure = PowerFailure(machine, fence_device_responds=fence_device_responds)
            result = self.simulate(failure, expects_outage=False)
            if any(vm.is_protected for vm in result.vms):
                yield result

    def _steps(self, failures: Sequence[PowerFailure]) -> list[Step]:
        if not failures or not all(isinstance(x, PowerFailure) for x in failures):
            raise InvalidTest(
                "simulate needs one or more PowerFailure arguments, as in simulate(*failures)"
            )
        try:
            names = [self._incident.machine(x.machine).name for x in failures]
        except IncidentError as error:
            raise InvalidTest(str(error)) from None
        if len(set(names)) < len(names):
            raise InvalidTest(f"a machine can fail only once in a simulation: {_join(names)}")
        timed: list[tuple[int, str, str]] = []
        for name, x in zip(names, failures, strict=True):
            actions = power_loss(
                self._incident, name, fence_device_responds=x.fence_device_responds
            )
            timed += [(x.at_s, "do", action) for action in actions]
            if x.lasts_s is not None:
                timed += [(x.at_s + x.lasts_s, "end", action) for action in actions]
        steps: list[Step] = []
        for at_s, group in groupby(sorted(timed, key=lambda x: x[0]), lambda x: x[0]):
            first, *others = ({key: action} for _, key, action in group)
            steps += [{"at": f"{FAULT_AT_S + at_s}s", **first}, *others]
        return [*steps, SETTLE]

    def _play_uncached(self, text: str) -> tuple[tuple[VmForecast, ...], tuple[str, ...]]:
        """Run a scenario, and return the outages of its VMs and the violated invariants."""
        with reduce_garbage_collection():
            result = play_failures(self._incident, text)
        gc.collect()  # A finished simulation consists of reference cycles.
        if result.differences or result.outages is None:
            return (), result.differences
        return downtimes_of(self._incident, result.outages), ()

    def _running_vm(self, vm: str) -> Vm:
        try:
            record = self._incident.vm(vm)
        except IncidentError as error:
            raise InvalidTest(str(error)) from None
        if record.power_state not in ALIVE:
            raise InvalidTest(
                f"the VM {vm!r} is not running in {self.path}, so it cannot fail over"
            )
        return record


@dataclass(frozen=True)
class Failover:
    """The result of a simulation.

    Attributes:
        vms: The longest outage of each VM that has stopped. All other VMs have kept running.
    """

    pool: SimulatedPool
    failures: tuple[PowerFailure, ...]
    vms: tuple[VmForecast, ...]
    _steps: tuple[Step, ...] = field(repr=False)

    def __bool__(self) -> bool:
        raise InvalidTest("a Failover is neither true nor false; call its assert_within_rto()")

    @property
    def title(self) -> str:
        """The failures in words."""
        return ", and ".join(map(str, self.failures))

    @property
    def assumptions(self) -> tuple[str, ...]:
        """The facts that the pool's state does not provide, in whole sentences."""
        found = failure_assumptions(self.pool._incident)
        responds = all(x.fence_device_responds for x in self.failures)
        return tuple(x.text for x in found if not (responds and x.topic is Topic.FENCE_DEVICES))

    def downtime_s(self, vm: str) -> float:
        """Return the seconds from a VM's failure until its guest has booted again.

        The result is 0 if the VM has kept running, and infinite if it is still down at the end.

        Raises:
            InvalidTest: No running VM, or more than one VM, has this name or UUID.
        """
        ref = self.pool._running_vm(vm).ref
        own = (x.downtime_s for x in self.vms if x.vm == ref)
        return next((math.inf if seconds is None else seconds for seconds in own), 0.0)

    def assert_within_rto(self, default_s: float | None = None) -> None:
        """Assert that every protected VM, and every other VM with `rto-s`, is back within its RTO.

        Args:
            default_s: The RTO of the protected VMs that have no `rto-s`.

        Raises:
            AssertionError: A VM is down for longer. The message names a scenario file.
            InvalidTest: A protected VM of the pool has no RTO.
        """
        __tracebackhide__ = True
        lacking = [x for x in self.pool._protected if not RTO.value_in(x.config.other_config)]
        if default_s is None and lacking:
            raise InvalidTest(
                f"these protected VMs have no RTO: {_join([x.config.name_label for x in lacking])}; "
                "run `vmpool vm set VM rto-s=SECONDS` and save the pool's state again, or pass "
                "default_s"
            )
        fallback_s = 0 if default_s is None else _checked_limit(default_s)
        self._assert_limits(
            {x.vm: x.rto_s or fallback_s for x in self.vms if x.rto_s or x.is_protected}
        )

    def assert_back_within(self, seconds: float, *vms: str) -> None:
        """Assert that no VM with one of these names or UUIDs is down for longer than `seconds`.

        Without `vms`, the limit applies to all protected VMs. If none of `vms` has stopped, nothing
        was tested, with the same effect as in `SimulatedPool.simulate`.

        Raises:
            AssertionError: A VM is down for longer. The message names a scenario file.
            InvalidTest: A name is not that of exactly one running VM, or none of `vms` has stopped.
        """
        __tracebackhide__ = True
        named: list[str] = [self.pool._running_vm(vm).ref for vm in vms]
        refs = named or [x.vm for x in self.vms if x.is_protected]
        limits_s = dict.fromkeys(refs, _checked_limit(seconds))
        if vms and not any(x.vm in limits_s for x in self.vms):
            _discard(
                f"none of the VMs {_join(vms)} stops if {self.title}, so their failover was not "
                "tested; fail the machine that pool.host_of(VM) returns"
            )
        self._assert_limits(limits_s)

    def _assert_limits(self, limits_s: Mapping[str, float]) -> None:
        """Raise AssertionError if a VM exceeds its entry in `limits_s`, which is by reference."""
        __tracebackhide__ = True
        late = [x for x in self.vms if x.vm in limits_s and describe_excess(x, limits_s[x.vm])]
        if not late:
            return
        # The labels come first, and so take precedence over the UUIDs.
        names = {ref: x for x, ref in reversed(RealNames.of(self.pool._incident).refs.items())}
        shown = late[:LISTED_VMS_MAX]
        problems = [describe_excess(x, limits_s[x.vm]) for x in shown]
        if len(late) > len(shown):
            problems.append(f"and {len(late) - len(shown)} more VMs")
        raise self._failure(
            problems, {f"{names[x.vm]}.{DOWNTIME_LIMIT}": limits_s[x.vm] for x in shown}
        )

    def _failure(self, problems: Sequence[str], *expectations: Step) -> AssertionError:
        """Save the scenario with these further steps, and return the error that reports it."""
        text = format_scenario(self.pool._incident, self.title, [*self._steps, *expectations])
        path = SCENARIO_DIRECTORY.absolute() / f"{_name_of_test()}.toml"
        command = ("vmpool", "sim", "--scenario", str(path), "--from-log", str(self.pool.path))
        try:
            path.parent.mkdir(exist_ok=True)
            path.write_text(text, encoding="utf-8")
            replay = f"Replay: {shlex.join(command)}"
        except OSError as error:
            replay = f"The scenario cannot be saved to {path} ({error}):\n{text}"
        lines = (
            f"If {self.title}:",
            *(f"  {problem}" for problem in problems),
            replay,
            "Assumptions:",
            *(f"  {assumption}" for assumption in self.assumptions),
        )
        return AssertionError("\n".join(lines))


def pool_fixture(path: str | os.PathLike[str]) -> object:
    """Return a pytest fixture that loads a `SimulatedPool` once per session.

    Assign the result to a variable of a test module or a conftest.py. The variable's name is the
    name of the fixture.
    """

    @pytest.fixture(scope="session")
    def simulated_pool() -> SimulatedPool:
        return SimulatedPool(path)

    return simulated_pool


def power_failures(
    pool: SimulatedPool,
    *,
    max_machines: int | None = None,
    may_return: bool = False,
    fence_device_responds: bool = False,
) -> st.SearchStrategy[list[PowerFailure]]:
    """Return a Hypothesis strategy for power failures of different machines of the pool.

    The first machine fails immediately, and the others within three minutes. An example shrinks to
    few machines that fail together and stay off.

    Args:
        max_machines: The most machines that fail. Default: as many as the pool is configured to
            tolerate.
        may_return: Whether a machine may run again within five minutes, instead of staying off.
        fence_device_responds: The same as for `PowerFailure`.
    """
    count = pool.failures_to_tolerate if max_machines is None else max_machines
    if count < 1:
        raise InvalidTest(f"invalid max_machines {count}: at least one machine must fail")
    machines = st.lists(st.sampled_from(pool.machines), min_size=1, max_size=count, unique=True)

    @st.composite
    def failures(draw: st.DrawFn) -> list[PowerFailure]:
        return [
            PowerFailure(
                machine,
                at_s=draw(st.integers(0, GENERATED_START_S_MAX)) if number else 0,
                lasts_s=draw(st.integers(*GENERATED_DURATIONS_S))
                if may_return and draw(st.booleans())
                else None,
                fence_device_responds=fence_device_responds,
            )
            for number, machine in enumerate(draw(machines))
        ]

    return failures()


def _discard(reason: str) -> NoReturn:
    """End an example that tests nothing. Hypothesis fails a property that has no other example."""
    __tracebackhide__ = True
    if currently_in_test_context():
        reject()
    raise InvalidTest(reason)


def _checked_limit(seconds: float) -> float:
    if type(seconds) not in {int, float} or not 0 <= seconds < math.inf:
        raise InvalidTest(f"invalid limit {seconds!r}: use a finite number of seconds")
    return seconds


def _name_of_test() -> str:
    """Return a file name for the running test, which differs from that of any other test."""
    node = os.environ.get("PYTEST_CURRENT_TEST", "failure").removesuffix(" (call)")
    name = re.sub(r"\W+", "-", node.split("::", 1)[-1], flags=re.ASCII).strip("-")
    return f"{name[:FILE_STEM_CHARACTERS_MAX]}-{zlib.crc32(os.fsencode(node)):08x}"


def _join(names: Sequence[str]) -> str:
    return join_truncated(names, LISTED_VMS_MAX)
