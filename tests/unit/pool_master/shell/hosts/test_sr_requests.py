"""The leader decides only a host's newest request for an SR, and queues the hosts for its lock."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.ha_events import HostBootAccepted
from pool_master.core.log.hash_chain import Tail
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts import sr_requests
from pool_master.shell.hosts.sr_requests import QUEUE_TIMEOUT_S, SrRequests
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.background import in_background
from shared.protocol.codec import decode
from shared.protocol.machine import MachineIdentity
from shared.protocol.sr_access import SrRequest, SrResponse, Verdict
from shared.storage.luns import Reservation
from tests.support.facts import MASTER, a_pool, host_ref, host_uuid
from tests.support.storage import SR_UUID, an_sr
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")


class Leader:
    """A leader whose three hosts share a LUN without reservations."""

    def __init__(self) -> None:
        log = MemoryLog(MemoryRecords())
        self.writer = Writer(log, Pool(), Tail(), term=1, wall_clock_us=lambda: 1)
        self.requests, self.serial = SrRequests(self.writer), 0

    async def ask(self, number: int, boot_id: str = "boot", **fields: Any) -> SrResponse | None:
        self.serial += 1
        lun, term = Reservation(is_supported=False), self.writer.pool.term
        usual: dict[str, Any] = {
            "sr_uuid": SR_UUID,
            "term": term,
            "serial": self.serial,
            "lun": lun,
        }
        data = await self.requests.answer(host_uuid(number), boot_id, SrRequest(**usual | fields))
        return None if data is None else decode(data, SrResponse)

    async def locks(self, number: int, **fields: Any) -> bool:
        response = await self.ask(number, wants_lock=True, **fields)
        return response is not None and response.lock == Verdict()

    def volumes(self) -> list[str]:
        return [name for access in self.writer.pool.sr_access[SR_UUID] for name in access.volumes]


@asynccontextmanager
async def a_leader() -> AsyncIterator[Leader]:
    leader, machine = Leader(), MachineIdentity(boot_id="boot")
    boots = [HostBootAccepted(host=host_ref(number), machine=machine) for number in (1, 2, 3)]
    facts = [*a_pool(3), *boots, *an_sr(1, 2, 3, type="lvmoiscsi")]
    async with in_background(leader.writer.run):
        await leader.writer.submit(Proposal(lambda _: facts, MASTER, "facts", "facts"))
        for number in (3, 2, 1):
            await leader.ask(number, active={"disk": False} if number == 1 else {})
        yield leader


@pytest.mark.parametrize(
    ("fields", "is_answered"),
    [
        ({"serial": 2}, False),
        ({"serial": 3}, False),
        ({"frees": ("",)}, False),
        ({"boot_id": "earlier"}, True),
        ({"epoch": 7, "serial": 1_000}, True),
    ],
    ids=str,
)
@virtual
async def test_an_outdated_or_invalid_request_releases_nothing(
    fields: dict[str, Any], is_answered: bool
) -> None:
    async with a_leader() as leader:
        ignored = await leader.ask(1, **fields)
        assert (ignored is not None, ignored and ignored.access) == (is_answered, None)
        assert (await leader.ask(9), await leader.ask(1, serial=1)) == (None, None)
        assert leader.volumes() == ["disk"]
        await leader.ask(1)
        assert leader.volumes() == []


@virtual
async def test_the_number_of_srs_for_each_host_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sr_requests, "SRS_PER_HOST_MAX", 2)
    async with a_leader() as leader:
        responses = [await leader.ask(1, sr_uuid=x) for x in ("second", "third", "second")]
        assert [x is None for x in responses] == [False, True, False]


@pytest.mark.parametrize("first", ["waits", "is silent", "gives up", "needs a volume"])
@virtual
async def test_the_lock_goes_to_the_host_that_has_waited_longest_for_it_alone(first: str) -> None:
    async with a_leader() as leader:
        assert await leader.locks(1, active={"disk": False})
        assert not await leader.locks(2, frees=("disk",) if first == "needs a volume" else ())
        await asyncio.sleep(QUEUE_TIMEOUT_S + (0.1 if first == "is silent" else -0.1))
        if first == "gives up":
            await leader.ask(2)
        await leader.ask(1, active={"disk": False})
        assert await leader.locks(3) is (first != "waits")
        assert await leader.locks(2) is (first == "waits")


@virtual
async def test_a_request_for_another_sr_does_not_cost_a_host_its_position_in_the_queue() -> None:
    async with a_leader() as leader:
        assert [await leader.locks(x) for x in (1, 2, 3)] == [True, False, False]
        await leader.ask(2, sr_uuid="other")
        await leader.ask(1)
        assert [await leader.locks(x) for x in (3, 1, 2)] == [False, False, True]


@virtual
async def test_a_request_whose_decision_fails_gets_no_response(
    monkeypatch: pytest.MonkeyPatch, internal_errors: list[BaseException]
) -> None:
    async with a_leader() as leader:
        with monkeypatch.context() as patch:
            patch.setattr(sr_requests, "decide_sr_request", None)
            assert (await leader.ask(1), leader.volumes()) == (None, ["disk"])
        assert await leader.locks(1)
        (alert,) = (x for x in leader.writer.pool.alerts.values() if x.name == "INTERNAL_ERROR")
        assert "host-1: access to an SR" in alert.body
        internal_errors.clear()


@virtual
async def test_the_log_attributes_a_grant_to_the_host_and_its_request() -> None:
    async with a_leader() as leader:
        log: list[RecordedEvent] = []
        leader.writer.listeners.append(lambda commit: log.extend(commit.events))
        assert await leader.locks(2, serial=9)
        origin = f"host:{host_uuid(2)}", "SrRequest", f"sr/{host_uuid(2)}//0/9"
        assert [(x.actor.label, x.cause, x.command_id) for x in log] == [origin]
