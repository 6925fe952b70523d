"""The leader sends guests to a host, or marks it live again, only if it holds a lease.

A host without a lease is self-fencing.
"""

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from random import Random
from typing import cast

import pytest
from structlog.testing import capture_logs

from host_agent.core.control.outcomes import failure_report
from pool_master.core.leases.authority import Predecessor
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import (
    FencingExemptionsChanged,
    HaEnabled,
    HostAdmitted,
    HostBootAccepted,
)
from pool_master.core.log.hash_chain import Tail
from pool_master.core.migration.pool_migration import pool_migrate
from pool_master.core.state.ejection import KEY_REVOCATION_PROGRESS
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts import condition_recorder
from pool_master.shell.hosts.link import HostLink
from pool_master.shell.hosts.log_marks import LogMarks
from pool_master.shell.hosts.rejected_hosts import (
    REJECTED_MAX,
    RETENTION_S,
    UNKNOWN_HOST_LOG_THRESHOLD,
)
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.writer import Proposal, Writer
from pool_master.shell.process.metrics import Metrics
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.messaging.topics import Topics
from shared.process.event_loop import loop_time
from shared.protocol.codec import datetime_from_us, decode, encode
from shared.protocol.fencing_exemptions import ALL_VMS
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import (
    CommandBatch,
    CommandSucceeded,
    FailCommand,
    HostCommand,
    HostReport,
    IncomingVmPermit,
    LeaseGranted,
    LeaseRefused,
    LeaseReply,
    LeaseRequest,
    MigrateDomain,
    ReportBatch,
    ReportBody,
)
from shared.protocol.peers import addresses_digest, peers_digest
from shared.protocol.version import PROTOCOL_VERSION
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import InternalError
from shared.xenapi.host_status import HostState, HostStatus
from shared.xenapi.refs import HostRef, VmRef
from tests.support.facts import (
    MASTER,
    POOL,
    VM,
    VM_UUID,
    a_pool,
    host_joined,
    host_ref,
    host_uuid,
    inventory,
    operation_accepted,
    running,
    task,
    vm_created,
)
from tests.support.storage import a_disk, storage_observation
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus
from vmpool.simulator.memory.log import NO_FAULT, CallOutcome, MemoryLog, MemoryRecords
from vmpool.simulator.memory.replica import MemoryLogReplica, MemoryReplicaDisk
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES
from vmpool.simulator.world.virtual_time import virtual

TIMES = dataclasses.replace(COMPRESSED_TIMES, authority_s=20.0)
NOW_US = 1_713_614_400 * 1_000_000


def refusal(reason: str) -> LeaseRefused:
    return LeaseRefused(term=1, reason=reason, protocol=PROTOCOL_VERSION)


@dataclass
class Stage:
    """A leader's link to hosts that the test speaks for."""

    bus: MemoryBus
    topics: Topics
    writer: Writer
    link: HostLink
    reported: dict[int, int] = field(default_factory=dict)
    heard: int = 0
    sent: list[CommandBatch] = field(default_factory=list)
    hosts_hear: bool = True
    log_is: CallOutcome = NO_FAULT
    # What a successor would know of, and what all hosts should have.
    grace_s_max: float = 0.0
    configured_grace_s: float = 0.0

    async def happens(self, *events: ev.Event) -> None:
        await self.writer.submit(Proposal(lambda _: list(events), MASTER, "facts", "facts"))

    async def migrate_to(self, number: int) -> None:
        def decide(pool: Pool) -> list[ev.Event]:
            context = Context(
                command_id="migrate",
                now=datetime_from_us(NOW_US),
                actor=MASTER,
                label="VM.pool_migrate",
            )
            return pool_migrate(pool, context, pool.vms[VM], pool.hosts[host_ref(number)])

        await self.writer.submit(Proposal(decide, MASTER, "migrate", "VM.pool_migrate"))

    async def asks_for_a_lease(
        self, number: int, *, knows: tuple[int, ...] = (), addresses: str = ""
    ) -> LeaseGranted:
        answer = await self.asks(number, knows=knows, addresses=addresses)
        assert isinstance(answer, LeaseGranted)
        return answer

    async def asks(
        self,
        number: int,
        *,
        knows: tuple[int, ...] = (),
        addresses: str = "",
        has_watchdog: bool = True,
        arriving: str = "",
        boot_id: str = "",
        is_lease_expired: bool = False,
        conditions: tuple[HostCondition, ...] | None = None,
        disk_conditions: tuple[HostCondition, ...] = (),
        time_us: int = 0,
    ) -> LeaseReply:
        known = peers_digest(map(host_uuid, knows))
        self.heard += 1
        request = LeaseRequest(
            host=host_uuid(number),
            journal="j",
            epoch=1,
            peer_address=f"host{number}:1",
            peers_known=known,
            addresses_known=addresses,
            answers_heard=self.heard,
            has_watchdog=has_watchdog,
            arriving=arriving,
            machine=MachineIdentity(boot_id),
            is_lease_expired=is_lease_expired,
            conditions=conditions,
            disk_conditions=disk_conditions,
            time_us=time_us,
            protocol=PROTOCOL_VERSION,
        )
        subject = self.topics.lease(host_uuid(number))
        reply = await self.bus.request(subject, encode(request), timeout_s=1.0)
        return decode(reply, LeaseReply)  # type: ignore[arg-type]  # a union

    async def reports(self, number: int, body: ReportBody) -> None:
        self.reported[number] = self.reported.get(number, 0) + 1
        report = HostReport(
            host=host_uuid(number),
            journal="j",
            epoch=1,
            sequence=self.reported[number],
            time_us=NOW_US,
            body=body,
        )
        data = encode(ReportBatch(reports=(report,)))
        await self.bus.request(self.topics.reports(host_uuid(number)), data, timeout_s=9.0)

    async def sent_guests(self) -> list[str]:
        """Where the hosts have been told to send guests, in order."""
        await asyncio.sleep(1.0)
        actions = [command.action for command in await self.commands()]
        return [x.destination_host for x in actions if isinstance(x, MigrateDomain)]

    async def commands(self) -> list[HostCommand]:
        """What has been sent to hosts, in order."""
        return [command for batch in self.sent for command in batch.commands]

    def take(self, _subject: str, data: bytes) -> bytes | None:
        """Take commands, as every host does."""
        if not self.hosts_hear:
            return None
        self.sent.append(decode(data, CommandBatch))
        return b""

    def is_live(self, host: HostRef) -> bool:
        return self.writer.pool.may_run_guests(host)


@asynccontextmanager
async def stage(*facts: ev.Event) -> AsyncIterator[Stage]:
    broker, topics = MemoryBroker(Random(1)), Topics("pool")
    broker.ensure_streams(topics)
    bus = MemoryBus(broker, "leader")
    event_log = MemoryLog(MemoryRecords(), lambda _: leading.log_is)
    writer = Writer(event_log, Pool(), Tail(), term=1, wall_clock_us=lambda: NOW_US)
    running_writer = asyncio.create_task(writer.run())
    loop = asyncio.get_running_loop()
    history = Follower(event_log, cast("LogReplica", MemoryLogReplica(MemoryReplicaDisk())))
    link = HostLink(
        bus,
        topics,
        writer,
        LeaseTable(TIMES, since=loop.time(), predecessor=Predecessor(loop.time())),
        marks=LogMarks(writer, TIMES, history=history, has_predecessor=False),
        may_grant=lambda: True,
        grant_grace=lambda wanted_s: max(0.0, min(wanted_s, leading.grace_s_max)),
        configured_grace_s=lambda: leading.configured_grace_s,
        metrics=Metrics(),
    )
    leading = Stage(bus, topics, writer, link)
    await bus.serve(topics.all_commands, leading.take)
    for fact in facts:
        await leading.happens(fact)
    running_link = asyncio.create_task(link.run())
    await asyncio.sleep(0.1)
    try:
        yield leading
    finally:
        for each in (running_link, running_writer):
            each.cancel()
        await asyncio.gather(running_link, running_writer, return_exceptions=True)
        await bus.close()


@virtual
async def test_no_response_or_command_is_sent_before_the_log_has_the_change() -> None:
    async with stage(*a_pool(), *running()) as pool:
        await pool.asks_for_a_lease(2)
        pool.log_is = CallOutcome(latency_s=3.0)
        asked = asyncio.create_task(pool.migrate_to(2))
        assert await pool.sent_guests() == []
        assert not asked.done()

        await asked
        assert await pool.sent_guests() == [host_uuid(2)]


@virtual
async def test_a_command_too_large_to_be_sent_fails_and_those_beside_it_are_sent() -> None:
    """Also one that an earlier leader has accepted: it would end every next one."""
    small, tiny = VmRef("OpaqueRef:small"), VmRef("OpaqueRef:tiny")
    filling = [
        ev.MapKeySet(object_class="VM", ref=VM, field="platform", key=str(n), value="x" * 900_000)
        for n in range(10)
    ]
    facts = [
        vm_created(small, "small"),
        vm_created(),
        *filling,
        vm_created(tiny, "tiny"),
        operation_accepted(VmOperation.START, 1, vm=small),
        operation_accepted(VmOperation.START, 2),
        operation_accepted(VmOperation.START, 3, vm=tiny),
    ]
    async with stage(*a_pool(1), *facts) as pool:
        await asyncio.sleep(1.0)
        state = pool.writer.pool
        assert state.tasks[task(2)].error_info[0] == "VALUE_NOT_SUPPORTED"
        assert state.vms[VM].power_state is PowerState.HALTED
        assert {*state.operations} == {task(1), task(3)}
        assert [command.vm_uuid for command in await pool.commands()] == ["small", "tiny"]


@virtual
async def test_a_result_too_large_for_the_log_ends_its_operation() -> None:
    """As of a VM that an older version has let grow: it would be blocked for ever."""
    beginning = a_disk(hosts=1)
    accepting = beginning.when_called("VM.snapshot", VM, "large", []).events
    filling = [
        ev.MapKeySet(
            object_class="VM", ref=VM, field="other_config", key=str(n), value="x" * 900_000
        )
        for n in range(9)
    ]
    facts = [recorded.event for recorded in beginning.log]
    async with stage(*facts, *accepting, *filling) as pool:
        (command,) = await pool.commands()
        done = CommandSucceeded(
            command_id=command.command_id,
            task=command.task,
            vm_uuid=command.vm_uuid,
            incarnation=0,
            storage=storage_observation(),
        )
        await pool.reports(1, done)
        state = pool.writer.pool
        assert state.tasks[task(1)].error_info[0] == "INTERNAL_ERROR"
        assert (state.operations, state.vms[VM].current_operations) == ({}, {})


@virtual
async def test_a_report_is_not_acknowledged_before_the_log_has_its_effect() -> None:
    async with stage(*a_pool()) as pool:
        pool.log_is = CallOutcome(latency_s=3.0)
        began = loop_time()
        await pool.reports(1, inventory(1, memory_total=1 << 40))
        assert loop_time() - began >= 3.0


@virtual
async def test_a_guest_is_sent_immediately_to_a_host_that_holds_a_lease() -> None:
    async with stage(*a_pool(), *running()) as pool:
        await pool.asks_for_a_lease(2)
        await pool.migrate_to(2)
        assert await pool.sent_guests() == [host_uuid(2)]


@virtual
async def test_a_host_gets_missed_commands_with_its_next_lease() -> None:
    async with stage(*a_pool(), *running()) as pool:
        await pool.asks_for_a_lease(2)
        pool.hosts_hear = False
        await pool.migrate_to(2)
        await asyncio.sleep(3.0)
        pool.hosts_hear = True
        assert await pool.sent_guests() == []
        await pool.asks_for_a_lease(1)
        assert await pool.sent_guests() == [host_uuid(2)]


@virtual
async def test_a_guest_waits_for_its_destinations_lease() -> None:
    # A host that counts as live may have lost its lease. Its watchdog would kill an incoming guest.
    async with stage(*a_pool(), *running()) as pool:
        await pool.asks_for_a_lease(1)
        await pool.migrate_to(2)
        assert await pool.sent_guests() == []

        await pool.asks_for_a_lease(2)
        assert await pool.sent_guests() == [host_uuid(2)]


@virtual
async def test_an_expired_lease_does_not_count() -> None:
    async with stage(*a_pool(), *running()) as pool:
        await pool.asks_for_a_lease(2)
        await asyncio.sleep(TIMES.lease_s)
        await pool.migrate_to(2)
        assert await pool.sent_guests() == []


@virtual
async def test_a_destination_that_is_lost_is_not_waited_for() -> None:
    async with stage(*a_pool(), *running()) as pool:
        await pool.migrate_to(2)
        await pool.happens(ev.HostDeclaredDead(host=host_ref(2), evidence="it is gone"))
        # The unanswered command is sent again, and the source finds that the destination is gone.
        for _ in range(30):
            await pool.asks_for_a_lease(1)
            await asyncio.sleep(1.0)
        assert host_uuid(2) in await pool.sent_guests()


@virtual
async def test_a_lost_host_is_live_again_only_with_a_lease_and_not_by_a_report_alone() -> None:
    lost = ev.HostDeclaredDead(host=host_ref(2), evidence="it is gone")
    async with stage(*a_pool(), lost) as pool:
        await pool.reports(2, inventory(2))
        assert not pool.is_live(host_ref(2))

        granted = await pool.asks_for_a_lease(2)
        assert granted.wants_inventory
        await pool.reports(2, inventory(2))
        assert pool.is_live(host_ref(2))


@virtual
async def test_a_new_host_gets_a_lease_once_every_other_host_has_acknowledged_it() -> None:
    # In failsafe they would keep guests by the promises of all peers that they know: this one has
    # made none.
    async with stage(*a_pool(2), host_joined(3)) as pool:
        await pool.asks_for_a_lease(1, knows=(2,))
        await pool.asks_for_a_lease(2, knows=(1, 3))
        assert await pool.asks(3) == refusal("not_known_to_all")

        await pool.asks_for_a_lease(1, knows=(2, 3))
        await pool.asks_for_a_lease(3)


@virtual
async def test_a_host_that_joins_does_not_wait_for_the_timeout_of_an_unresponsive_host() -> None:
    async with stage(*a_pool(2), host_joined(3)) as pool:
        pool.grace_s_max = pool.configured_grace_s = 60.0
        await pool.asks_for_a_lease(2, knows=(1,))

        await heartbeats_of(pool, (1, 3), duration_s=6.0)
        await pool.asks_for_a_lease(3, knows=(1, 2))
        await pool.reports(3, inventory(3))
        assert pool.is_live(host_ref(3))
        assert pool.writer.pool.hosts[host_ref(3)].is_provisional

        await heartbeats_of(pool, (1, 3), duration_s=70.0)
        assert pool.writer.pool.is_lost(host_ref(2))
        assert not pool.writer.pool.hosts[host_ref(3)].is_provisional


@virtual
async def test_the_lease_of_a_provisional_member_does_not_prove_that_another_host_is_dead() -> None:
    # Hosts 1 and 2 could be isolated together, and keep their guests on each other's promises.
    async with stage(*a_pool(2), host_joined(3)) as pool:
        await heartbeats_of(pool, (1, 3), duration_s=6.0)
        await pool.asks_for_a_lease(3, knows=(1, 2))
        await pool.reports(3, inventory(3))

        await heartbeats_of(pool, (3,), duration_s=60.0)
        assert not any(pool.writer.pool.is_lost(host_ref(number)) for number in (1, 2))

        await heartbeats_of(pool, (1, 3), duration_s=30.0)
        assert pool.writer.pool.is_lost(host_ref(2))


@virtual
async def test_with_a_provisional_member_a_host_is_lost_only_once_a_full_member_is_steady() -> None:
    admitted = HostAdmitted(host=host_ref(3), is_provisional=True)
    async with stage(*a_pool(5), admitted) as pool:
        # Some full member has a lease at all times, but none for long.
        for number in (1, 4, 5) * 5:
            await heartbeats_of(pool, (number, 3), duration_s=TIMES.lease_s / 2)
        assert not pool.writer.pool.is_lost(host_ref(2))


@virtual
async def test_a_provisional_member_becomes_a_full_one_when_the_unresponsive_host_returns() -> None:
    async with stage(*a_pool(2), host_joined(3)) as pool:
        await heartbeats_of(pool, (1, 3), duration_s=6.0)
        assert pool.writer.pool.hosts[host_ref(3)].is_provisional

        await heartbeats_of(pool, (1, 2, 3), duration_s=2.0)
        assert not pool.writer.pool.hosts[host_ref(3)].is_provisional


async def heartbeats_of(pool: Stage, numbers: tuple[int, ...], *, duration_s: float) -> None:
    """Send heartbeats from these hosts, each of which knows all other hosts."""
    hosts = range(1, len(pool.writer.pool.hosts) + 1)
    for _ in range(round(duration_s / TIMES.heartbeat_s)):
        for number in numbers:
            await pool.asks(number, knows=tuple(other for other in hosts if other != number))
        await asyncio.sleep(TIMES.heartbeat_s)


@virtual
async def test_a_host_that_was_alone_and_is_silent_keeps_newcomers_out() -> None:
    async with stage(*a_pool(1), host_joined(3)) as pool:
        await pool.asks_for_a_lease(1)
        for _ in range(60):
            assert isinstance(await pool.asks(3), LeaseRefused)
            await asyncio.sleep(1.0)
        # Not lost, either: it may run its guests for ever.
        assert pool.writer.pool.hosts[host_ref(1)].is_unreachable
        await pool.asks_for_a_lease(1)
        await pool.asks_for_a_lease(1, knows=(3,))
        await pool.asks_for_a_lease(3)


@virtual
async def test_a_host_gets_its_peer_list_again_only_when_a_peer_has_moved() -> None:
    async with stage(*a_pool()) as pool:
        await pool.asks_for_a_lease(2)
        told = (await pool.asks_for_a_lease(1)).peers
        assert told[host_uuid(2)] == "host2:1"
        known = addresses_digest({**told, host_uuid(1): "host1:1"})

        again = await pool.asks_for_a_lease(1, addresses=known)
        assert (again.peers, again.keeps_peers) == ({}, True)

        await pool.happens(host_joined(9))
        news = await pool.asks_for_a_lease(1, addresses=known)
        assert host_uuid(9) in news.peers
        assert not news.keeps_peers


@virtual
async def test_a_host_without_a_watchdog_gets_a_lease_once_the_log_says_so() -> None:
    """The next leader must not treat the host's silence as proof that its guests are dead."""
    async with stage(*a_pool(2)) as pool:
        assert await pool.asks(1, has_watchdog=False) == refusal("not_noted")
        await asyncio.sleep(0.1)
        assert not pool.writer.pool.hosts[host_ref(1)].has_watchdog
        assert isinstance(await pool.asks(1, has_watchdog=False), LeaseGranted)
        # It has one now: that can wait.
        assert isinstance(await pool.asks(1), LeaseGranted)
        await asyncio.sleep(0.1)
        assert pool.writer.pool.hosts[host_ref(1)].has_watchdog


@virtual
async def test_a_machine_that_has_left_gets_no_lease_for_an_agent_that_might_come_back() -> None:
    async with stage(*a_pool(2)) as pool:
        leaves = ev.EjectionAccepted(
            task=task(1), task_uuid="", name_label="pool.eject", machine=host_uuid(2), name="n2"
        )
        await pool.happens(leaves, ev.OperationProgressed(task=task(1), progress=0.5))
        assert isinstance(await pool.asks(2), LeaseGranted)
        await pool.happens(ev.OperationProgressed(task=task(1), progress=KEY_REVOCATION_PROGRESS))
        assert await pool.asks(2) == refusal("no_authority")
        assert isinstance(await pool.asks(1), LeaseGranted)


@virtual
async def test_a_host_that_was_forgotten_is_told_so_until_it_is_let_in_again() -> None:
    async with stage(*a_pool(2)) as pool:
        await pool.happens(ev.HostDeclaredDead(host=host_ref(2), evidence=""))
        await pool.happens(ev.HostForgotten(host=host_ref(2)))
        assert await pool.asks(2) == refusal("forgotten")
        assert await pool.asks(3) == refusal("unknown_host")
        await pool.happens(host_joined(2))
        assert await pool.asks(2) == refusal("not_known_to_all")


@virtual
async def test_a_rejected_host_is_remembered_and_reported_until_it_is_admitted() -> None:
    async with stage(*a_pool(1)) as pool:
        with capture_logs() as lines:
            await pool.asks(2)
            await pool.bus.request(pool.topics.reports(host_uuid(1)), b"?", timeout_s=1.0)
            told = pool.link.rejected_hosts.recent(pool.writer.pool)
            assert {x: y["reason"] for x, y in told.items()} == {
                host_uuid(2): "unknown host",
                host_uuid(1): "undecodable",
            }
            # An agent that is admitted soon causes no log line. An agent that keeps asking causes
            # one.
            assert [line["host"] for line in lines] == [host_uuid(1)]
            for _ in range(2 * UNKNOWN_HOST_LOG_THRESHOLD):
                await pool.asks(2)
            assert [line["host"] for line in lines] == [host_uuid(1), host_uuid(2)]
        await pool.happens(host_joined(2))
        assert list(pool.link.rejected_hosts.recent(pool.writer.pool)) == [host_uuid(1)]


@virtual
async def test_no_user_is_asked_to_add_a_machine_that_was_removed_from_the_pool() -> None:
    """It was off meanwhile, and asks until it has heard of it."""
    async with stage(*a_pool(1)) as pool:
        await pool.asks(2)
        machines = {host_uuid(1): {"name": "n1", "needed": ""}}
        await pool.happens(
            ev.FieldSet(object_class="pool", ref=POOL, field="machines", value=machines)
        )
        assert pool.link.rejected_hosts.recent(pool.writer.pool) == {}


@virtual
async def test_of_many_rejected_hosts_the_last_are_remembered_for_a_while() -> None:
    async with stage(*a_pool(1)) as pool:
        for number in range(2, REJECTED_MAX + 10):
            await pool.asks(number)
        told = pool.link.rejected_hosts.recent(pool.writer.pool)
        assert list(told) == [host_uuid(number) for number in range(10, REJECTED_MAX + 10)]
        await asyncio.sleep(RETENTION_S + 1.0)
        assert pool.link.rejected_hosts.recent(pool.writer.pool) == {}


@virtual
async def test_a_host_is_told_which_guest_comes_from_where_and_of_no_other() -> None:
    async with stage(*a_pool(), *running()) as pool:

        async def arrivals(number: int, vm_uuid: str) -> tuple[IncomingVmPermit, ...]:
            answer = await pool.asks(number, arriving=vm_uuid)
            assert isinstance(answer, LeaseGranted)
            return answer.arrivals

        assert await arrivals(2, VM_UUID) == ()
        await pool.migrate_to(2)
        assert await arrivals(2, "") == ()
        assert await arrivals(2, "unknown") == ()
        assert await arrivals(1, VM_UUID) == ()
        source = pool.writer.pool.hosts[host_ref(1)].address
        permit = IncomingVmPermit(vm_uuid=VM_UUID, vm_ref=VM, source=source)
        assert await arrivals(2, VM_UUID) == (permit,)


@virtual
async def test_an_internal_error_about_one_vm_costs_neither_a_lease_nor_the_other_commands() -> (
    None
):
    """No host carries out a clone, so what is to be done for it is a question without an answer."""
    other = VmRef("OpaqueRef:other")
    facts = [
        vm_created(),
        vm_created(other, "other"),
        operation_accepted(VmOperation.CLONE, 1),
        operation_accepted(VmOperation.START, 2, vm=other),
    ]
    async with stage(*a_pool(1), *facts) as pool:
        await pool.asks_for_a_lease(1)
        broken, sound = await pool.commands()
        assert isinstance(broken.action, FailCommand)
        assert sound.vm_uuid == "other"

        why = InternalError(broken.action.reason)
        await pool.reports(1, failure_report(broken, why))
        state = pool.writer.pool
        assert state.tasks[task(1)].error_info[0] == "INTERNAL_ERROR"
        assert {*state.operations} == {task(2)}
        told = [alert.body for alert in state.alerts.values() if alert.name == "INTERNAL_ERROR"]
        assert told
        assert all("VM.clone of" in text for text in told)


@virtual
async def test_guests_become_bound_only_together_with_the_full_grace_period() -> None:
    """The leader's key has to announce the grace period first, which takes a renewal."""
    exempt = FencingExemptionsChanged(host=host_ref(1), added=(ALL_VMS,), removed=())
    async with stage(*a_pool(1), exempt, HaEnabled(pool=POOL)) as pool:
        pool.configured_grace_s = 67.0
        granted = await pool.asks_for_a_lease(1)
        assert granted.unbound is not None
        assert (granted.extra_s, granted.unbound.vms) == (0.0, (ALL_VMS,))
        assert not pool.link.are_hosts_informed()
        pool.grace_s_max = 67.0
        granted = await pool.asks_for_a_lease(1)
        assert granted.unbound is not None
        assert (granted.extra_s, granted.unbound.vms) == (67.0, ())


@virtual
async def test_a_dead_host_loses_its_exemptions_even_before_the_grace_period_is_announced() -> None:
    """Otherwise it would accept its new epoch, and keep the guests that run elsewhere by now."""
    exempt = FencingExemptionsChanged(host=host_ref(1), added=(ALL_VMS,), removed=())
    dead = ev.HostDeclaredDead(host=host_ref(1), evidence="an operator")
    async with stage(*a_pool(1), exempt, dead, HaEnabled(pool=POOL)) as pool:
        pool.configured_grace_s = 67.0
        granted = await pool.asks_for_a_lease(1)
        assert granted.unbound is not None
        assert (granted.extra_s, granted.host_epoch, granted.unbound.vms) == (0.0, 1, ())


@virtual
async def test_a_new_boot_gets_a_lease_only_after_the_log_has_recorded_it() -> None:
    """Otherwise the next leader would take it for a clone, and refuse it until it self-fences."""
    first = HostBootAccepted(host=host_ref(1), machine=MachineIdentity("first"))
    async with stage(*a_pool(1), first) as pool:
        await asyncio.sleep(TIMES.first_request_timeout_s)
        assert await pool.asks(1, boot_id="second") == refusal("not_noted")
        assert await pool.asks(1, boot_id="first") == refusal("other_boot")
        await asyncio.sleep(0.1)
        assert pool.writer.pool.hosts[host_ref(1)].machine.boot_id == "second"
        assert isinstance(await pool.asks(1, boot_id="second"), LeaseGranted)


@virtual
async def test_a_host_that_cannot_use_its_grants_is_unresponsive_until_it_can() -> None:
    async def send_heartbeats(count: int, *, is_lease_expired: bool) -> None:
        for _ in range(count):
            await pool.asks(1)
            assert isinstance(await pool.asks(2, is_lease_expired=is_lease_expired), LeaseGranted)
            await asyncio.sleep(TIMES.heartbeat_s)

    async with stage(*a_pool(2)) as pool:
        await send_heartbeats(1, is_lease_expired=True)
        await send_heartbeats(10, is_lease_expired=False)
        assert pool.link.heartbeats.statuses() == {}

        await send_heartbeats(5, is_lease_expired=True)
        assert pool.link.heartbeats.statuses() == {host_ref(2): HostStatus(HostState.UNRESPONSIVE)}

        await send_heartbeats(10, is_lease_expired=False)
        assert pool.link.heartbeats.statuses() == {}


@virtual
async def test_a_grant_names_the_dead_hosts_and_lets_only_other_hosts_thaw_their_guests() -> None:
    async with stage(*a_pool(2)) as pool:
        assert (await pool.asks_for_a_lease(1)).dead_hosts == {}

        await pool.happens(ev.HostDeclaredDead(host=host_ref(2), evidence="it is gone"))

        granted = await pool.asks_for_a_lease(1)
        assert (granted.dead_hosts, granted.may_thaw) == ({host_uuid(2): 1}, True)
        assert not (await pool.asks_for_a_lease(2)).may_thaw


@virtual
async def test_a_restored_pool_lets_no_host_thaw_its_guests() -> None:
    """After the backup, the pool may have restarted them elsewhere."""
    async with stage(*a_pool(1)) as pool:
        await pool.happens(ev.PoolRestored(pool=pool.writer.pool.record.ref, hosts=(host_ref(1),)))
        assert not (await pool.asks_for_a_lease(1)).may_thaw


# --- conditions

HUNG = (HostCondition(dependency=Dependency.HYPERVISOR, failure=Failure.HANGS),)


async def is_hung_after(
    pool: Stage, conditions: tuple[HostCondition, ...] | None, time_us: int = 0
) -> bool:
    """Request a lease, which must be granted; return whether the pool then has the condition."""
    assert isinstance(await pool.asks(1, conditions=conditions, time_us=time_us), LeaseGranted)
    await asyncio.sleep(0.5)
    return bool(pool.writer.pool.hosts[host_ref(1)].reported_conditions)


@virtual
async def test_the_condition_of_a_disk_is_recorded_from_its_own_field() -> None:
    disk = HostCondition(dependency=Dependency.DISK, failure=Failure.FAILS, subject="disk sda")
    async with stage(*a_pool(1)) as pool:
        await pool.asks(1, conditions=(), disk_conditions=(disk,))
        await asyncio.sleep(0.5)
        assert [x.key for x in pool.writer.pool.hosts[host_ref(1)].reported_conditions] == [
            disk.key
        ]


@virtual
async def test_neither_a_restarted_agent_nor_a_delayed_request_ends_a_condition() -> None:
    async with stage(*a_pool(1)) as pool:
        assert await is_hung_after(pool, HUNG, time_us=2)
        assert await is_hung_after(pool, None, time_us=3)
        assert await is_hung_after(pool, (), time_us=1)
        # The host's clock may have been set back instead.
        await asyncio.sleep(condition_recorder.REORDERING_WINDOW_S)
        assert not await is_hung_after(pool, (), time_us=1)


@virtual
async def test_a_flapping_agent_writes_at_a_limited_rate_and_its_last_report_counts() -> None:
    limit = condition_recorder.WRITES
    async with stage(*a_pool(1)) as pool:
        before = pool.writer.pool.sequence
        for number in range(200):
            await is_hung_after(pool, () if number % 2 else HUNG)
        assert pool.writer.pool.sequence - before <= limit.burst + 100 / limit.interval_s + 2
        for conditions in (HUNG, ()):
            seen = [
                await is_hung_after(pool, conditions) for _ in range(int(2 * limit.interval_s) + 1)
            ]
            assert seen[-1] == bool(conditions)


@virtual
async def test_a_condition_that_cannot_be_written_costs_no_lease(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with stage(*a_pool(1)) as pool:
        with monkeypatch.context() as patch:
            patch.setattr(condition_recorder, "decide_conditions", lambda *_: 1 / 0)
            assert not await is_hung_after(pool, HUNG)
        pool.log_is = CallOutcome(latency_s=3.0)
        seen = [await is_hung_after(pool, HUNG) for _ in range(8)]
        assert (seen[0], seen[-1]) == (False, True)
