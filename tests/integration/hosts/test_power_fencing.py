"""When the leader trusts a fence device, polls it, and cuts the power through it."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import pytest

from pool_master.core.alerts.resolution import decide_resolved_alerts
from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.fence_devices import (
    decide_device_failed,
    decide_device_removed,
    decide_device_verified,
)
from pool_master.core.ha.restart_throttle import decide_awaited_hosts
from pool_master.core.leases.authority import Predecessor
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import (
    FenceDeviceFailed,
    FenceDeviceVerified,
    HaPaused,
    HostWatchdogChanged,
)
from pool_master.core.log.hash_chain import Tail
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.failure_detector import FailureDetector
from pool_master.shell.hosts.fence_checks import (
    CHECK_INTERVAL_S,
    CHECK_RETRY_DELAY_S,
    CONCURRENT_CHECKS_MAX,
    FAILED_CHECKS_MAX,
)
from pool_master.shell.hosts.fencing import FINGERPRINT_KEY, Fencing
from pool_master.shell.hosts.power_fencing import (
    CONCURRENT_POLLS_MAX,
    FIRST_REQUEST_TIMEOUT_S,
    POWER_CUT_RETRY_DELAY_S,
    REJOIN_TIMEOUT_S,
    SLOW_POLL_INTERVAL_S,
)
from pool_master.shell.log.writer import Commit, Proposal, Writer
from shared.messaging.topics import Topics
from shared.process.background import in_background
from shared.process.event_loop import loop_time
from shared.process.internal_errors import InternalErrorHandler
from shared.xenapi.enums import FenceStatus
from shared.xenapi.errors import HostIsLive, OperationNotAllowed
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    MASTER,
    OTHER_VM,
    POOL,
    a_pool,
    host_uuid,
    running,
)
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue
from vmpool.simulator.memory.fence_device import MemoryFenceDevice
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.world.candidacy import INSTALLED_TIMES
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")

TIMES = INSTALLED_TIMES
GRACE_S = TIMES.grace_s(60)
# Both count from a host's last lease.
SELF_FENCES_AFTER_S = TIMES.lease_s + GRACE_S
DEAD_AFTER_S = TIMES.dead_after_s(GRACE_S)
AGENT_TIMEOUT_S = 20.0
NOW_US = 1_713_614_400 * 1_000_000
REPORTS_OFF = "fence_simulated reports that its power is off"


@dataclass
class Machine:
    """A host and its fence device. `actions` lists what the device was asked to do."""

    uuid: str
    is_on: bool = True
    is_connected: bool = True
    actions: list[str] = field(default_factory=list)
    name: str = "fence_simulated"
    configuration: str = "plug 1"

    def __post_init__(self) -> None:
        self.device = MemoryFenceDevice(
            is_on=lambda: self.is_on, switch=lambda is_on: setattr(self, "is_on", is_on)
        )

    async def run(self, action: str) -> tuple[int, str]:
        self.actions.append(action)
        return await self.device.run(action)


class Rack:
    """A pool with HA enabled and a protected VM on the first host."""

    leases: LeaseTable
    detector: FailureDetector

    def __init__(self, hosts: int) -> None:
        self.machines = [Machine(host_uuid(number)) for number in range(1, hosts + 1)]
        self.first = self.machines[0]
        self.writer = Writer(
            MemoryLog(MemoryRecords()), Pool(), Tail(), term=1, wall_clock_us=lambda: NOW_US
        )
        self.events: list[ev.Event] = []
        self.log: list[ev.RecordedEvent] = []
        self.writer.listeners.append(self._record)
        self.refusals, self.may_grant, self.discarded = 0, True, list[str]()
        topics, broker = Topics("fencing"), MemoryBroker(random.Random(1))
        broker.ensure_streams(topics)
        key = MemoryKeyValue(MemoryBus(broker, "master"), topics.leader_bucket, FINGERPRINT_KEY)
        self.devices = {machine.uuid: machine for machine in self.machines}
        self._fencing = Fencing(self.devices, key, wait_s_max=AGENT_TIMEOUT_S)

    def _record(self, commit: Commit) -> None:
        self.events += [recorded.event for recorded in commit.events]
        self.log += commit.events

    async def write(self, *events: ev.Event) -> None:
        identity = f"test/{len(self.events)}"
        await self.writer.submit(Proposal(lambda _: list(events), MASTER, identity, "test"))

    @property
    def lost(self) -> list[str]:
        """The evidence of each HostDeclaredDead event."""
        return [event.evidence for event in self.events if isinstance(event, ev.HostDeclaredDead)]

    @property
    def alerts(self) -> list[str]:
        """The alerts about fence devices that are active once the leader has resolved any."""
        draft = Draft(self.writer.pool, self.writer.context("resolution", "test"))
        draft.add(*decide_resolved_alerts(draft.pool, draft.context))
        active = (x.name for x in draft.pool.alerts.values() if x.is_active)
        return [name for name in active if name.startswith("FENCE")]

    def count(self, kind: type[FenceDeviceVerified | FenceDeviceFailed]) -> int:
        """Count the events of this kind about the first host."""
        return sum(isinstance(x, kind) and x.host == HOST for x in self.events)

    @asynccontextmanager
    async def leader(self, *, predecessor_grants_s: float = 0.0) -> AsyncIterator[None]:
        """Run a new leader, which knows only what is in the log."""
        stopped_at = loop_time() + predecessor_grants_s
        predecessor = Predecessor(stopped_at, dead_at=stopped_at + DEAD_AFTER_S)
        self.leases = LeaseTable(TIMES, since=loop_time(), predecessor=predecessor)
        self.detector = FailureDetector(
            self.writer,
            self.leases,
            self._fencing,
            may_grant=lambda: self.may_grant,
            discard_inventory=self.discarded.append,
        )
        async with in_background(self._renew, self.detector.watch, self.detector.power.run):
            yield

    async def send_requests(self, duration_s: float, *, is_known_boot: bool) -> None:
        """Let the first host send lease requests that are not granted."""
        for _ in range(round(duration_s / TIMES.heartbeat_s)):
            self.detector.power.record_request(self.first.uuid, is_known_boot=is_known_boot)
            await asyncio.sleep(TIMES.heartbeat_s)

    async def _renew(self) -> None:
        while True:
            for machine in self.machines:
                if machine.is_on and machine.is_connected:
                    self.detector.power.record_request(machine.uuid)
                    if self.detector.refuses_lease(machine.uuid):
                        self.refusals += 1
                    else:
                        self.leases.grant(machine.uuid, loop_time(), GRACE_S)
            await asyncio.sleep(TIMES.heartbeat_s)


@asynccontextmanager
async def leaderless_rack(hosts: int = 2) -> AsyncIterator[Rack]:
    rack = Rack(hosts)
    async with in_background(rack.writer.run):
        vm = running(ha_restart_priority="restart")
        await rack.write(*a_pool(hosts), *vm, ev.HaEnabled(pool=POOL))
        yield rack
        assert not [x.body for x in rack.writer.pool.alerts.values() if x.name == "INTERNAL_ERROR"]


@asynccontextmanager
async def verified_rack(hosts: int = 2) -> AsyncIterator[Rack]:
    async with leaderless_rack(hosts) as rack, rack.leader():
        await asyncio.sleep(10.1)
        assert rack.count(FenceDeviceVerified) == 1
        yield rack


# --- trust


@virtual
async def test_a_device_is_checked_regularly_but_only_its_first_success_is_logged() -> None:
    async with leaderless_rack() as rack, rack.leader():
        await asyncio.sleep(1.0)
        assert rack.count(FenceDeviceVerified) == 1
        await asyncio.sleep(3 * CHECK_INTERVAL_S + 5.0)
        assert rack.first.actions == ["status"] * 4
        assert rack.count(FenceDeviceVerified) == 1
        checks = [x for x in rack.log if isinstance(x.event, FenceDeviceVerified)]
        origin = f"master:{rack.writer.pool.master}", "fence agent"
        assert [(x.actor.label, x.cause) for x in checks] == [origin] * 2
        assert len({x.command_id for x in checks}) == 2


@virtual
async def test_a_device_that_was_never_verified_is_not_used() -> None:
    async with leaderless_rack() as rack:
        rack.first.is_on = False
        async with rack.leader():
            await asyncio.sleep(DEAD_AFTER_S + 1.0)
        assert rack.first.actions == []
        assert rack.lost[0].startswith("no lease")


@virtual
@pytest.mark.parametrize(("configuration", "lost"), [("plug 1", [REPORTS_OFF]), ("plug 2", [])])
async def test_a_new_leader_trusts_only_the_configuration_that_was_verified(
    configuration: str, lost: list[str]
) -> None:
    async with leaderless_rack() as rack:
        async with rack.leader():
            await asyncio.sleep(5.0)
        rack.first.is_on, rack.first.configuration = False, configuration
        async with rack.leader():
            await asyncio.sleep(5.0)
        assert rack.lost == lost


@virtual
async def test_a_miswired_device_stays_untrusted_until_its_configuration_changes() -> None:
    async with leaderless_rack() as rack:
        rack.first.device.is_on = lambda: False
        async with rack.leader():
            await asyncio.sleep(10.0)
        assert rack.alerts == ["FENCE_DEVICE_MISWIRED"]
        # The machine at that outlet is switched on again.
        rack.first.device.is_on = lambda: True
        async with rack.leader():
            await asyncio.sleep(2 * CHECK_INTERVAL_S)
            rack.first.is_connected = False
            await asyncio.sleep(2 * DEAD_AFTER_S)
        assert "off" not in rack.first.actions
        assert (rack.count(FenceDeviceVerified), rack.count(FenceDeviceFailed)) == (0, 1)
        rack.first.is_connected, rack.first.configuration = True, "plug 2"
        async with rack.leader():
            await asyncio.sleep(5.0)
        assert (rack.count(FenceDeviceVerified), rack.alerts) == (1, [])


@virtual
async def test_a_failed_device_can_turn_out_miswired_and_each_return_to_it_is_reported() -> None:
    async with leaderless_rack() as rack:
        for configuration, is_failing, is_on in (
            ("plug 1", True, True),
            ("plug 1", False, False),
            ("plug 2", False, True),
            ("plug 1", False, True),
        ):
            rack.first.configuration, rack.first.device.is_failing = configuration, is_failing
            rack.first.device.is_on = partial(bool, is_on)
            async with rack.leader():
                await asyncio.sleep(FAILED_CHECKS_MAX * CHECK_RETRY_DELAY_S)
            assert bool(rack.writer.pool.hosts[HOST].trusted_fence_device) is (
                configuration == "plug 2"
            )
        failures = [x for x in rack.events if isinstance(x, FenceDeviceFailed)]
        assert [x.is_miswired for x in failures] == [False, True, True]
        assert len({x.fingerprint for x in failures}) == 1


@virtual
async def test_a_single_off_is_forgotten_when_the_device_reports_on_again() -> None:
    async with leaderless_rack() as rack, rack.leader():
        reports = [False, True, False, True]
        rack.first.device.is_on = lambda: reports.pop(0) if reports else rack.first.is_on
        await asyncio.sleep(CHECK_INTERVAL_S + 15.0)
        rack.first.is_on = False
        await asyncio.sleep(TIMES.lease_s + 0.5)
        assert (rack.lost, rack.count(FenceDeviceFailed)) == ([REPORTS_OFF], 0)


@virtual
async def test_a_single_off_for_a_responding_host_suspends_trust() -> None:
    async with verified_rack() as rack:
        rack.first.device.is_on = lambda: False
        while len(rack.first.actions) < 3:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.05)
        rack.first.is_connected = False
        await asyncio.sleep(30.0)
        assert (rack.lost, rack.alerts) == ([], [])


@virtual
async def test_a_power_loss_during_a_regular_check_does_not_discredit_the_device() -> None:
    async with verified_rack() as rack:

        def lose_power() -> bool:
            rack.first.is_on = False
            return False

        rack.first.device.is_on = lose_power
        while rack.first.is_on:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.05)
        await asyncio.sleep(TIMES.lease_s + 0.5)
        assert (rack.lost, rack.alerts) == ([REPORTS_OFF], [])


@virtual
async def test_a_failing_device_raises_one_alert_and_is_untrusted_until_it_works() -> None:
    async with verified_rack() as rack:
        rack.first.device.is_failing = True
        await asyncio.sleep(CHECK_INTERVAL_S)
        assert rack.alerts == []
        await asyncio.sleep(5 * CHECK_INTERVAL_S)
        assert (rack.alerts, rack.count(FenceDeviceFailed)) == (["FENCE_DEVICE_FAILED"], 1)
        rack.first.is_on = rack.first.device.is_failing = False
        await asyncio.sleep(10.0)
        assert rack.lost == []
        rack.first.is_on = True
        await asyncio.sleep(2.0)
        assert (rack.alerts, rack.count(FenceDeviceVerified)) == ([], 2)


@virtual
async def test_only_consecutive_failures_count_and_a_removed_device_is_forgotten() -> None:
    async with leaderless_rack() as rack:
        rack.first.device.delay_s = 0.0
        async with rack.leader():
            await asyncio.sleep(CHECK_INTERVAL_S - 1.0)
            for failures in (FAILED_CHECKS_MAX - 1, FAILED_CHECKS_MAX - 1, FAILED_CHECKS_MAX):
                assert rack.alerts == []
                rack.first.device.is_failing = True
                await asyncio.sleep(failures * CHECK_RETRY_DELAY_S - 5.0)
                rack.first.device.is_failing = False
                await asyncio.sleep(5.0 + CHECK_INTERVAL_S * (failures < FAILED_CHECKS_MAX))
        assert rack.alerts == ["FENCE_DEVICE_FAILED"]
        assert [x.is_miswired for x in rack.events if isinstance(x, FenceDeviceFailed)] == [False]
        del rack.devices[rack.first.uuid]
        async with rack.leader():
            await asyncio.sleep(1.0)
        assert (rack.alerts, rack.writer.pool.hosts[HOST].failed_fence_device) == ([], "")


@virtual
async def test_a_device_that_answers_after_its_host_has_gone_silent_is_not_verified() -> None:
    async with leaderless_rack() as rack, rack.leader():
        rack.first.device.delay_s = 10.0
        await asyncio.sleep(1.0)
        rack.first.is_connected = False
        await asyncio.sleep(15.0)
        assert rack.count(FenceDeviceVerified) == 0


@virtual
async def test_a_check_that_has_waited_for_a_slot_skips_a_silent_or_removed_host() -> None:
    async with leaderless_rack(CONCURRENT_CHECKS_MAX + 2) as rack, rack.leader():
        for machine in rack.machines:
            machine.device.delay_s = 10.0
        await asyncio.sleep(1.0)
        pool, (*_, silent, removed) = rack.writer.pool, rack.machines
        silent.is_connected, ref = False, list(pool.hosts)[-1]
        await rack.write(ev.HostForgotten(host=ref))
        await asyncio.sleep(15.0)
        assert silent.actions == removed.actions == []
        assert decide_device_failed(pool, ref, "a", is_miswired=True) == []
        assert decide_device_verified(pool, ref, "a") == decide_device_removed(pool, ref) == []
        assert decide_device_removed(pool, HOST) == []


@virtual
async def test_an_internal_error_in_a_check_is_reported_and_the_check_is_retried(
    internal_errors: list[BaseException],
) -> None:
    async with leaderless_rack() as rack, rack.leader():
        subjects, reports = list[str](), list[bool]()
        rack.writer.internal_errors = InternalErrorHandler(lambda x, _: subjects.append(x))
        rack.first.device.is_on = reports.pop  # This raises IndexError at the first check.
        await asyncio.sleep(CHECK_RETRY_DELAY_S - 1.0)
        assert (subjects, rack.first.actions) == (["fencing of host-1"], ["status"])
        assert isinstance(internal_errors.pop(), IndexError)
        reports.append(True)
        await asyncio.sleep(2.0)
        assert rack.count(FenceDeviceVerified) == 1


# --- polling


@virtual
@pytest.mark.parametrize("doubt", ["request", "no authority", "HA disabled"])
async def test_a_report_of_off_is_discarded_if_it_may_no_longer_be_proof(doubt: str) -> None:
    async with verified_rack() as rack:
        rack.first.is_on = rack.first.is_connected = False
        rack.first.device.delay_s = 10.0
        await asyncio.sleep(5.0)
        rack.first.is_on, rack.may_grant = True, doubt != "no authority"
        if doubt == "request":
            await rack.send_requests(1.0, is_known_boot=False)
        if doubt == "HA disabled":
            await rack.write(ev.HaDisabled(pool=POOL))
        await asyncio.sleep(10.0)
        assert (rack.lost, rack.discarded) == ([], [])


@virtual
async def test_a_host_that_stays_unreachable_is_polled_rarely() -> None:
    async with verified_rack() as rack:
        rack.first.is_connected = rack.machines[1].is_connected = False
        await asyncio.sleep(2 * DEAD_AFTER_S)
        rack.first.actions.clear()
        await asyncio.sleep(3 * SLOW_POLL_INTERVAL_S)
        assert rack.first.actions in (["status"] * 2, ["status"] * 3)


@virtual
async def test_a_host_that_is_off_is_lost_when_its_lease_expires_and_polling_ends() -> None:
    async with verified_rack() as rack:
        rack.first.is_on, is_refused = False, list[bool]()
        refuses_lease = partial(rack.detector.refuses_lease, rack.first.uuid)
        rack.writer.listeners.append(lambda _commit: is_refused.append(refuses_lease()))
        await asyncio.sleep(TIMES.lease_s - 0.3)
        assert (rack.lost, rack.first.actions) == ([], ["status"] * 2)
        await asyncio.sleep(0.5)
        assert (rack.lost, rack.discarded) == ([REPORTS_OFF], [rack.first.uuid])
        assert (is_refused, refuses_lease()) == ([True], False), "refused only during the write"
        await asyncio.sleep(2 * DEAD_AFTER_S)
        assert rack.first.actions == ["status"] * 2
        assert rack.writer.pool.hosts[HOST].enabled


@virtual
async def test_a_poll_does_not_begin_while_the_previous_leader_may_grant_leases() -> None:
    """The host could boot, get a lease there and start a guest while the answer is under way."""
    async with leaderless_rack() as rack:
        async with rack.leader():
            await asyncio.sleep(5.0)
        rack.first.is_on, rack.first.device.delay_s = False, 15.0
        async with rack.leader(predecessor_grants_s=10.0):
            await asyncio.sleep(5.0)
            rack.first.is_on, rack.first.is_connected = True, False
            await asyncio.sleep(50.0)
        assert rack.lost == []


@virtual
@pytest.mark.parametrize(
    "event",
    [
        ev.HaDisabled(pool=POOL),
        HaPaused(pool=POOL, until_us=2 * NOW_US),
        ev.PoolRestored(pool=POOL, hosts=(HOST, HOST_2)),
    ],
)
async def test_devices_are_not_used_while_failover_is_not_automatic(event: ev.Event) -> None:
    async with verified_rack() as rack:
        await rack.write(event)
        await asyncio.sleep(CHECK_INTERVAL_S)
        rack.first.is_on = False
        rack.first.actions.clear()
        await asyncio.sleep(2 * DEAD_AFTER_S)
        assert rack.first.actions == []


@virtual
async def test_the_number_of_concurrent_agents_is_limited() -> None:
    async with leaderless_rack(CONCURRENT_POLLS_MAX + 4) as rack, rack.leader():
        await asyncio.sleep(0.4)
        assert sum(len(x.actions) for x in rack.machines) == CONCURRENT_CHECKS_MAX
        await asyncio.sleep(10.0)
        for machine in rack.machines:
            machine.is_on, machine.device.delay_s = False, 5.0
            machine.actions.clear()
        await asyncio.sleep(5.0)
        assert sum(len(x.actions) for x in rack.machines) == CONCURRENT_POLLS_MAX
        await asyncio.sleep(10.0)
        assert rack.lost == [REPORTS_OFF] * len(rack.machines)


@virtual
@pytest.mark.parametrize("delay_s", [0.5, 3600.0])
async def test_a_failing_or_hanging_agent_delays_neither_leases_nor_the_timeout(
    delay_s: float,
) -> None:
    async with verified_rack() as rack:
        rack.first.device.is_failing, rack.first.device.delay_s = True, delay_s
        rack.first.is_connected = False
        await asyncio.sleep(SELF_FENCES_AFTER_S - 1.1)
        rack.first.is_connected = True
        await asyncio.sleep(1.1)
        assert rack.leases.has_lease(rack.first.uuid, loop_time())
        rack.first.is_connected = False
        await asyncio.sleep(DEAD_AFTER_S + 0.5)
        assert rack.refusals == 0
        assert rack.first.actions.count("off") == 1
        assert rack.lost[0].startswith("no lease")


@virtual
async def test_a_silent_host_is_polled_often_enough_to_notice_a_later_power_loss() -> None:
    async with verified_rack() as rack:
        rack.first.is_connected = False
        await asyncio.sleep(TIMES.lease_s + 1.0)
        rack.first.is_on = False
        await asyncio.sleep(2.5)
        assert rack.lost == [REPORTS_OFF]


# --- cutting the power


@virtual
@pytest.mark.parametrize("has_watchdog", [True, False])
async def test_the_power_is_cut_once_after_the_timeout(has_watchdog: bool) -> None:
    async with verified_rack() as rack:
        await rack.write(HostWatchdogChanged(host=HOST, has_watchdog=has_watchdog))
        rack.first.is_connected = False
        await asyncio.sleep(SELF_FENCES_AFTER_S)
        assert rack.first.is_on
        await asyncio.sleep(DEAD_AFTER_S - SELF_FENCES_AFTER_S - 0.5)
        assert not rack.first.is_on
        assert rack.lost == ["fence_simulated has switched its power off in 0.5 s"]
        assert rack.discarded == [rack.first.uuid]
        await asyncio.sleep(60.0)
        assert rack.first.actions.count("off") == len(rack.lost) == 1


@virtual
@pytest.mark.parametrize(
    "cause", ["outage", "cut", "cut that seems to fail", "cut by an old leader"]
)
async def test_unprotected_vms_are_restarted_only_after_a_power_cut_by_the_current_leader(
    cause: str,
) -> None:
    async with verified_rack() as rack:

        def switch(is_on: bool) -> None:
            rack.first.is_on, rack.may_grant = is_on, cause != "cut by an old leader"
            if cause == "cut that seems to fail":
                raise OSError("connection lost")

        await rack.write(*running(OTHER_VM), HostWatchdogChanged(host=HOST, has_watchdog=False))
        rack.first.device.switch = switch
        rack.first.is_connected, rack.first.is_on = False, cause != "outage"
        await asyncio.sleep(DEAD_AFTER_S + SLOW_POLL_INTERVAL_S + 1.0)
        assert (rack.first.is_on, len(rack.lost)) == (False, int(rack.may_grant))
        assert all(evidence.startswith("fence_simulated") for evidence in rack.lost)
        restarted = [x.vm for x in rack.events if isinstance(x, ev.VmRestartScheduled)]
        assert restarted == ([OTHER_VM] if cause in ("cut", "cut that seems to fail") else [])


@virtual
async def test_a_leader_without_authority_neither_cuts_the_power_nor_declares_anything() -> None:
    async with verified_rack() as rack:
        rack.first.is_connected = rack.may_grant = False
        await asyncio.sleep(DEAD_AFTER_S + 5.0)
        await rack.write(HostWatchdogChanged(host=HOST, has_watchdog=False))
        await asyncio.sleep(5.0)
        assert rack.first.is_on
        assert rack.writer.pool.is_reachable(HOST)


@virtual
async def test_a_host_that_asks_for_a_lease_again_gets_time_to_rejoin() -> None:
    async with verified_rack() as rack:
        await rack.write(HostWatchdogChanged(host=HOST, has_watchdog=False))
        rack.first.is_connected = False
        await rack.send_requests(DEAD_AFTER_S + REJOIN_TIMEOUT_S - 1.0, is_known_boot=False)
        assert rack.first.is_on
        await rack.send_requests(2.0, is_known_boot=False)
        assert not rack.first.is_on


@virtual
@pytest.mark.parametrize("is_known_boot", [True, False, None])
async def test_an_operators_request_cuts_the_power_only_of_the_boot_that_it_meant(
    is_known_boot: bool | None,
) -> None:
    """With None, the host sends no requests. It may be booting after an earlier leader's cut."""
    async with leaderless_rack() as rack:
        async with rack.leader():
            await asyncio.sleep(5.0)
        await rack.write(
            HostWatchdogChanged(host=HOST, has_watchdog=False), ev.HaDisabled(pool=POOL)
        )
        await rack.write(ev.HostFencingRequested(host=HOST))
        rack.first.is_connected = False
        async with rack.leader(predecessor_grants_s=5.0):
            for duration_s, is_on in (
                (4.0 + TIMES.lease_s, True),
                (FIRST_REQUEST_TIMEOUT_S - 10.0, not is_known_boot),
                (10.0, is_known_boot is False),
            ):
                if is_known_boot is None:
                    await asyncio.sleep(duration_s)
                else:
                    await rack.send_requests(duration_s, is_known_boot=is_known_boot)
                assert rack.first.is_on is is_on


@virtual
async def test_an_operators_request_uses_no_untrusted_device() -> None:
    async with verified_rack() as rack:
        rack.first.is_connected = False
        failed = FenceDeviceFailed(host=HOST, fingerprint="a", is_miswired=True)
        await rack.write(failed, ev.HostFencingRequested(host=HOST))
        await rack.send_requests(20.0, is_known_boot=True)
        assert rack.first.is_on


@virtual
@pytest.mark.parametrize("was_failing", [False, True])
async def test_a_postponed_failover_spares_a_host_whose_device_has_shared_the_outage(
    was_failing: bool,
) -> None:
    async with verified_rack() as rack:
        rack.first.is_connected, rack.first.device.is_failing = False, was_failing
        rack.leases.postponed_until = loop_time() + DEAD_AFTER_S + 20.0
        await asyncio.sleep(10.0)
        rack.first.device.is_failing = False
        await asyncio.sleep(DEAD_AFTER_S + 9.0)
        assert (rack.first.is_on, not rack.lost) == (was_failing, was_failing)
        await asyncio.sleep(2.0)
        assert not rack.first.is_on


@virtual
async def test_leases_are_refused_during_a_power_cut_but_not_between_attempts() -> None:
    async with verified_rack() as rack:
        await rack.write(HostWatchdogChanged(host=HOST, has_watchdog=False))
        rack.first.device.is_failing, rack.first.device.delay_s = True, 3600.0
        rack.first.is_connected = False
        await asyncio.sleep(DEAD_AFTER_S)
        assert rack.detector.refuses_lease(rack.first.uuid)
        await asyncio.sleep(AGENT_TIMEOUT_S)
        assert not rack.detector.refuses_lease(rack.first.uuid)


@virtual
async def test_a_power_cut_is_not_recorded_for_a_host_that_was_removed_meanwhile() -> None:
    async with verified_rack() as rack:
        second = rack.machines[1]
        second.is_connected, second.device.delay_s = False, 10.0
        await asyncio.sleep(FIRST_REQUEST_TIMEOUT_S)
        await rack.write(ev.HostFencingRequested(host=HOST_2))
        await asyncio.sleep(1.0)
        assert "off" in second.actions
        await rack.write(removal := ev.HostForgotten(host=HOST_2))
        await asyncio.sleep(2 * AGENT_TIMEOUT_S)
        assert (second.is_on, second.actions.count("off"), rack.events[-1]) == (False, 1, removal)


@virtual
async def test_the_power_cut_is_retried_while_restarts_wait_for_the_host() -> None:
    async with verified_rack(hosts=3) as rack:
        rack.first.device.is_failing = True
        rack.first.is_connected = rack.machines[2].is_connected = False
        await asyncio.sleep(DEAD_AFTER_S + 0.5)
        await rack.writer.submit(Proposal(decide_awaited_hosts, MASTER, "storm", "ha"))
        assert rack.writer.pool.record.ha_awaited_hosts == (HOST, HOST_3)
        rack.first.device.is_failing = False
        await asyncio.sleep(POWER_CUT_RETRY_DELAY_S)
        assert rack.first.actions.count("off") == 2
        assert decide_awaited_hosts(rack.writer.pool) != []
        # No VM waits to be restarted from the third host.
        assert rack.machines[2].is_on


@virtual
async def test_no_power_is_cut_in_an_outage_of_the_whole_network_or_just_after_it() -> None:
    async with verified_rack() as rack:
        rack.first.is_connected = False
        await asyncio.sleep(SELF_FENCES_AFTER_S - 1.5)
        rack.machines[1].is_connected = False
        await asyncio.sleep(300.0)
        rack.machines[1].is_connected = True
        await asyncio.sleep(4.0)
        assert "off" not in rack.first.actions


@virtual
async def test_only_a_host_without_a_lease_and_with_a_working_agent_is_switched_on() -> None:
    async with verified_rack() as rack:
        power = rack.detector.power
        with pytest.raises(HostIsLive):
            await power.power_on(HOST)
        rack.first.is_on = rack.first.is_connected = False
        await asyncio.sleep(TIMES.lease_s)
        await power.power_on(HOST)
        assert rack.first.is_on
        rack.first.device.is_failing = True
        with pytest.raises(OperationNotAllowed, match="fence agent failed"):
            await power.power_on(HOST)
        del rack.devices[rack.first.uuid]
        with pytest.raises(OperationNotAllowed, match="no fence agent"):
            await power.power_on(HOST)


@virtual
async def test_a_status_query_reports_the_device_and_never_switches_it() -> None:
    async with verified_rack() as rack:
        query = partial(rack.detector.power.query_status, HOST)
        assert await query() is FenceStatus.ON
        rack.first.device.is_failing = True
        assert await query() is FenceStatus.FAILED
        await rack.write(FenceDeviceFailed(host=HOST, fingerprint="a", is_miswired=True))
        assert await query() is FenceStatus.MISWIRED
        del rack.devices[rack.first.uuid]
        assert await query() is FenceStatus.NONE
        assert set(rack.first.actions) == {"status"}
