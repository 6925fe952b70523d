"""The next agent restores the lease's settings and the promises, and the disk is written rarely."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Final

import pytest
from msgspec import structs

from host_agent.core.control.lease import LeaseGuard
from host_agent.shell.lease.lease_journal import BOOT_S_MIN, LEASE_KEY, LeaseJournal
from shared.protocol.codec import decode
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.messages import LeaseGranted
from shared.protocol.migration import IncomingVmPermit
from vmpool.simulator.memory.journal import MemoryJournalDisk, open_memory_journal
from vmpool.simulator.world.virtual_time import virtual

INITIAL: Final = LeaseGuard(host="a", lease_s=1.0, fence_s=1.0, run_until=0.0)
GRANT: Final = LeaseGranted(
    term=1,
    lease_s=6.0,
    fence_s=3.0,
    extra_s=60.0,
    host_epoch=2,
    peers={"a": "own", "b": "peer"},
    unbound=UnboundGuests(version=(1, 1), vms=("vm",)),
)
SAME_LIST_OF_THE_NEXT_LEADER: Final = UnboundGuests(version=(2, 1), vms=("vm",))
FLUSH_S: Final = 1.0


@pytest.fixture
def disk() -> MemoryJournalDisk:
    return MemoryJournalDisk("journal", flush_s=FLUSH_S)


@asynccontextmanager
async def agent(disk: MemoryJournalDisk, boot_id: str = "boot") -> AsyncIterator[LeaseJournal]:
    journal = LeaseJournal(await open_memory_journal(disk), INITIAL, boot_id)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(journal.run())
        yield journal
        await asyncio.sleep(3 * FLUSH_S)
        running.cancel()


def receive(journal: LeaseJournal, **changes: Any) -> bool:
    grant = structs.replace(GRANT, **changes)
    guard = INITIAL.with_grant(grant, sent_at=0.0, known_peers={"known": "peer"})
    return journal.record_grant(grant, guard)


@pytest.mark.parametrize(
    ("granted", "restored"),
    [
        ({"lease_s": 7.0}, {"lease_s": 7.0}),
        ({"fence_s": 4.0}, {"fence_s": 4.0}),
        ({"extra_s": 5.0}, {"grace_s": 5.0}),
        ({"host_epoch": 3}, {"host_epoch": 3}),
        ({"keeps_peers": True, "peers": {}}, {"others": {"known": "peer"}}),
        ({"peers": {}}, {"others": {}}),
        ({"unbound": None}, {"unbound": UnboundGuests()}),
        ({"unbound": SAME_LIST_OF_THE_NEXT_LEADER}, {"unbound": SAME_LIST_OF_THE_NEXT_LEADER}),
    ],
    ids=str,
)
@virtual
async def test_each_setting_of_the_last_grant_is_restored_but_not_the_lease(
    disk: MemoryJournalDisk, granted: dict[str, Any], restored: dict[str, Any]
) -> None:
    async with agent(disk) as journal:
        assert [receive(journal), receive(journal), receive(journal, **granted)] == [
            True,
            False,
            True,
        ]
    expected = replace(INITIAL, lease_s=6.0, fence_s=3.0, grace_s=60.0, host_epoch=2)
    expected = replace(expected, **{"others": {"b": "peer"}, "unbound": GRANT.unbound, **restored})
    async with agent(disk) as journal:
        assert journal.restore(0.0) == journal.durable == expected
        assert not receive(journal, **granted)


@virtual
async def test_a_list_of_guests_is_reported_as_durable_only_after_its_flush(
    disk: MemoryJournalDisk,
) -> None:
    async with agent(disk) as journal:
        receive(journal)
        await asyncio.sleep(FLUSH_S / 2)
        receive(journal, unbound=UnboundGuests(version=(1, 2)))
        for version in ((0, 0), (1, 1), (1, 2)):
            assert journal.durable.unbound.version == version
            await asyncio.sleep(FLUSH_S)


@virtual
async def test_the_boot_and_a_missing_watchdog_are_remembered_and_a_renewal_writes_nothing(
    disk: MemoryJournalDisk,
) -> None:
    async with agent(disk) as journal:
        assert (journal.has_rebooted, journal.had_no_watchdog) == (False, False)
        receive(journal)
        journal.record_term(1)
        journal.record_watchdog(is_enabled=False)
    async with agent(disk) as journal:
        assert (journal.has_rebooted, journal.had_no_watchdog) == (False, True)
        journal.record_watchdog(is_enabled=True)
    async with agent(disk, "next boot") as journal:
        assert (journal.has_rebooted, journal.had_no_watchdog) == (True, False)
        journal.restore(0.0)
        receive(journal)
        await asyncio.sleep(2 * FLUSH_S)
        disk.on_flushed = lambda: pytest.fail("a renewal was written")
        receive(journal)
        journal.record_term(1)
        journal.record_watchdog(is_enabled=True)


@pytest.mark.parametrize(("now", "restored"), [(1_010.0, [1_020.0, 1_060.0]), (5.0, [65.0, 65.0])])
@virtual
async def test_a_restored_promise_keeps_its_end_or_after_a_reboot_its_length(
    disk: MemoryJournalDisk, now: float, restored: list[float]
) -> None:
    async with agent(disk) as journal:
        journal.record_promises(replace(INITIAL, promises={"b": 1_020.0, "c": 1_060.0}), 1_000.0)
    async with agent(disk) as journal:
        assert journal.restore(now).promises == dict(zip("bc", restored, strict=True))


@virtual
async def test_a_promise_is_synced_again_if_a_shorter_one_may_be_on_the_disk(
    disk: MemoryJournalDisk,
) -> None:
    async with agent(disk) as journal:

        async def is_synced(promise_s: float) -> bool:
            disk.synced_values = {}
            journal.record_promises(replace(INITIAL, promises={"b": promise_s}), 0.0)
            await asyncio.gather(*(journal.sync_promise("b", promise_s) for _ in range(2)))
            return bool(disk.synced_values)

        lengths_s = (60.0, 60.0 + BOOT_S_MIN, 60.1 + BOOT_S_MIN, 10.0, 60.0)
        assert [await is_synced(x) for x in lengths_s] == [True, False, True, False, True]


@virtual
async def test_a_stored_grant_is_complete_and_omits_the_parts_for_one_request(
    disk: MemoryJournalDisk,
) -> None:
    permit = IncomingVmPermit(vm_uuid="vm", source="peer")
    once = {"wants_inventory": True, "arrivals": (permit,), "dead_hosts": {"c": 1}}
    grant = structs.replace(GRANT, peers={}, keeps_peers=True, unbound=None, **once)
    async with agent(disk) as journal:
        journal.record_grant(grant, INITIAL.with_grant(GRANT, sent_at=0.0))
    stored = bytes.fromhex((await open_memory_journal(disk)).state.lease_values[LEASE_KEY])
    assert decode(stored, LeaseGranted) == structs.replace(GRANT, peers={"b": "peer"})
