"""Runs injections on one pool, and checks after each that the pool has recovered.

An injection is one fault or several overlapping ones. Each error is recorded with the injection
that preceded it. A pool that does not recover is not used again. The times of elections and of
hosts being declared dead come from the event log, and the times of guest restarts from the
hypervisors.
"""

import os
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from bench.faults.draw import KILL_LEADER_AND_HOST, InjectedFault
from bench.faults.injection import inject
from bench.faults.pool import PoolUnderTest
from pool_master.core.log import events as ev
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import VmRef
from vmpool.machine.config.machine_files import AUTHORITY_S
from vmpool.simulator.checks.log_checks import DURABLE, NO_DUPLICATES
from vmpool.simulator.world.history import CallRecord

RECOVERY_TIMEOUT_S: Final = 150.0
FAULT_FREE_PERIOD_S: Final = 0.5  # before each injection, and after the recovery
POLL_INTERVAL_S: Final = 0.2
DAMAGE_PREFIX: Final = "damage-store "
GUESTS_SURVIVE_DAMAGE: Final = "log store damage stops no guest"
# A new leader adds its predecessor's authority to every host's lease.
PREDECESSOR_AUTHORITY_S: Final = AUTHORITY_S


@dataclass(slots=True)
class InjectionResult:
    """The result of one injection. The field names are the keys of the `--json` file.

    `detected_s`, `leader_s`, `guest_s` and `guests_s` count from the start of the first fault, and
    are None if the event did not occur.

    Attributes:
        parts: the affected processes. `lasts_s` and `after_s` have each fault's duration and delay.
        acknowledged: the number of changes that were acknowledged to clients.
        refused: the number of calls that returned an error; `codes` counts them by error code.
        unanswered: the number of calls without a response.
        slowest_s: the longest response time of a call.
        hosts_lost: how often a host was declared dead.
        lost: violations of I2 (an acknowledged change is not in the event log).
        doubled: violations of I6 (a command was executed twice).
        restarts: processes that exited unexpectedly, with their exit codes.
        wrong: descriptions of all errors.
    """

    number: int
    name: str
    masters: int = 3
    parts: list[str] = field(default_factory=list)
    lasts_s: list[float] = field(default_factory=list)
    after_s: list[float] = field(default_factory=list)
    detected_s: float | None = None  # the first host was declared dead
    leader_s: float | None = None  # a new leader was elected
    guest_s: float | None = None  # the first protected guest of a failed host ran again
    guests_s: float | None = None  # the last of these guests ran again
    whole_s: float = 0.0  # from the end of the faults until all log stores were intact
    recovered_s: float = 0.0  # from the end of the faults until the pool had recovered
    acknowledged: int = 0
    refused: int = 0
    unanswered: int = 0
    slowest_s: float = 0.0
    elections: int = 0
    is_early: bool = False  # the leader was new, which delays the detection of dead hosts
    hosts_lost: int = 0
    lost: int = 0
    doubled: int = 0
    codes: dict[str, int] = field(default_factory=dict)
    restarts: list[str] = field(default_factory=list)
    incomplete: list[str] = field(default_factory=list)  # domains that libvirt could not destroy
    load: float = 0.0  # the machine's load average over one minute
    took_s: float = 0.0  # including all checks
    is_over: bool = False  # the pool did not recover, and is not used again
    wrong: list[str] = field(default_factory=list)


class InjectionRunner:
    """Runs injections, one after another, on a pool that has been started."""

    def __init__(self, pool_under_test: PoolUnderTest) -> None:
        self.pool_under_test = pool_under_test
        self._checks, self._clients = pool_under_test.checks, pool_under_test.clients
        self._last_check_at = 0.0

    def run_one(self, number: int, faults: list[InjectedFault]) -> InjectionResult:
        """Inject `faults`, wait for the recovery, and run all checks.

        Exceptions are not raised, but recorded in the result's `wrong`, and set its `is_over`.
        """
        began = time.monotonic()
        row = InjectionResult(
            number=number,
            name=" + ".join(dict.fromkeys(fault.name for fault in faults)),
            masters=len(self.pool_under_test.cluster.addresses),
        )
        earlier_count = len(self._checks.violations)
        try:
            self._run_faults(row, faults)
        except Exception as error:  # noqa: BLE001 - recorded as an error of this injection
            unrecovered = self.pool_under_test.world.run(self._recovery_problems())
            row.wrong += [f"9: {type(error).__name__}: {error}", *unrecovered]
            row.is_over = True
        violations = self._checks.violations[earlier_count:]
        row.lost, row.doubled = (
            sum(x in text for text in violations) for x in (DURABLE, NO_DUPLICATES)
        )
        row.wrong += violations
        injected = [fault for fault in faults if fault.part]
        row.parts = [fault.part for fault in injected]
        row.lasts_s, row.after_s = [x.lasts_s for x in injected], [x.after_s for x in injected]
        row.load = round(os.getloadavg()[0], 1)
        row.took_s = round(time.monotonic() - began, 1)
        return row

    def _run_faults(self, row: InjectionResult, faults: list[InjectedFault]) -> None:
        pool_under_test = self.pool_under_test
        # A master that has run long enough knows when a dead leader's authority ends, so it does
        # not need to lengthen the leases.
        needs_settled_masters = row.name == KILL_LEADER_AND_HOST or row.name.startswith(
            "power-cut "
        )
        time.sleep(
            PREDECESSOR_AUTHORITY_S + FAULT_FREE_PERIOD_S
            if needs_settled_masters
            else FAULT_FREE_PERIOD_S
        )
        self._wait(pool_under_test.cluster.leader, "a leader is elected")
        incarnations = pool_under_test.protected_incarnations()
        inject(faults, pool_under_test)
        ended = time.time()
        try:
            self._wait(pool_under_test.stores.are_intact, "all log stores are intact")
            row.whole_s = round(time.time() - ended, 1)
            self._wait_for_recovery()
        finally:
            row.recovered_s = round(time.time() - ended, 1)
            row.restarts, pool_under_test.restarts = pool_under_test.restarts, []
            row.incomplete, pool_under_test.incomplete = pool_under_test.incomplete, []
        if (
            row.name.startswith(DAMAGE_PREFIX)
            and pool_under_test.protected_incarnations() != incarnations
        ):
            self._checks.fail(
                GUESTS_SURVIVE_DAMAGE,
                f"the protected guests changed from {incarnations} to "
                f"{pool_under_test.protected_incarnations()}",
            )
        time.sleep(FAULT_FREE_PERIOD_S)
        run = pool_under_test.world.run
        run(self._clients.pause())
        self._count_calls(row, self._checks.history.calls)
        acknowledged = len(self._checks.acknowledged)
        self._wait(lambda: not run(self._recovery_problems()), "the pool has recovered")
        run(self._clients.check_events())
        run(self._checks.check_idle_pool())
        row.acknowledged = len(self._checks.acknowledged) - acknowledged
        pool_under_test.guests.mark_ended({x[1:3] for x in pool_under_test.hypervisors.guests()})
        self._measure_times(row, faults)
        self._last_check_at = time.time()
        run(self._clients.resume())

    # --- recovery

    def _wait(self, condition: Callable[[], object], description: str) -> None:
        """Poll `condition`, and raise AssertionError if it is false for RECOVERY_TIMEOUT_S."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, (
                f"timed out after {RECOVERY_TIMEOUT_S:.0f} s waiting until {description}"
            )
            time.sleep(POLL_INTERVAL_S)

    def _wait_for_recovery(self) -> None:
        cluster, run = self.pool_under_test.cluster, self.pool_under_test.world.run
        masters = len(cluster.addresses)
        self._wait(cluster.leader, "a leader is elected")
        self._wait(
            lambda: masters == 1 or cluster.current_replica_count() == masters,
            "all nats-servers have the event log",
        )
        self._wait(lambda: len(cluster.standbys()) == masters - 1, "all masters respond")
        self._wait(
            lambda: run(self._are_hosts_and_vms_up()),
            "all hosts are live and all protected VMs run",
        )

    async def _are_hosts_and_vms_up(self) -> bool:
        pool, protected = self._checks.pool, self.pool_under_test.protected.values()
        are_running = (pool.vms[VmRef(vm)].power_state is PowerState.RUNNING for vm in protected)
        return all(map(pool.is_reachable, pool.hosts)) and all(are_running)

    async def _recovery_problems(self) -> list[str]:
        return self._checks.recovery_problems()

    def _count_calls(self, row: InjectionResult, calls: list[CallRecord]) -> None:
        """Store statistics about the calls since the previous check in `row`."""
        calls = [x for x in calls if x.called >= self._last_check_at and x.method != "event.from"]
        row.unanswered = sum(call.response is None for call in calls)
        row.codes = dict(Counter(call.failure[0] for call in calls if call.failure))
        row.refused = sum(row.codes.values())
        waits = (call.answered - call.called for call in calls if call.response is not None)
        row.slowest_s = round(max(waits, default=0.0), 2)

    # --- measuring

    def _measure_times(self, row: InjectionResult, faults: list[InjectedFault]) -> None:
        """Store the times of elections, host deaths and guest restarts in `row`."""
        faults = [fault for fault in faults if fault.part]
        began = min(fault.began for fault in faults)
        events = self._checks.events_since(began)
        elected = [
            each.time_us / 1e6 - began
            for each in events
            if isinstance(each.event, ev.MasterElected)
        ]
        row.elections = len(elected)
        row.is_early = any(
            isinstance(each.event, ev.MasterElected) and each.time_us / 1e6 < began
            for each in self._checks.events_since(began - PREDECESSOR_AUTHORITY_S)
        )
        lost = [
            each.time_us / 1e6 - began
            for each in events
            if isinstance(each.event, ev.HostDeclaredDead)
        ]
        row.hosts_lost = len(lost)
        row.detected_s = _round_or_none(min(lost, default=None))
        if any(fault.part.startswith("master") for fault in faults):
            row.leader_s = _round_or_none(min(elected, default=None))
        guests = [uuid for fault in faults for uuid in fault.guests]
        if lost and guests:
            times = [self.pool_under_test.guests.restart_time(uuid, began) for uuid in guests]
            known = [t - began for t in times if t is not None]
            row.guest_s, row.guests_s = (
                _round_or_none(min(known, default=None)),
                _round_or_none(max(known, default=None)),
            )


def _round_or_none(value: float | None) -> float | None:
    return None if value is None else round(value, 2)
