"""Large reads take short steps, show one state, lose no change, and have a quota."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, Final

import pytest

from pool_master.core.api import event_from
from pool_master.core.log import events as ev
from pool_master.core.schema import marshal
from pool_master.core.schema.streaming import RECORDS_PER_PART, Streamed
from pool_master.shell.api import large_reads
from pool_master.shell.http import streaming
from pool_master.shell.http.calls import Call, Failure, Success
from shared.limits.quotas import LARGE_READS
from shared.xenapi.enums import Role
from shared.xenapi.refs import VmRef, derive, derive_ref
from tests.support.facts import a_pool, vm_created
from tests.support.scopes import WEB, two_teams
from tests.support.spec import Example, given
from tests.unit.pool_master.shell.api.callers import PEER, Leader

VMS: Final = 4 * RECORDS_PER_PART
READS: Final[list[tuple[Any, ...]]] = [
    ("VM.get_all_records",),
    ("VM.get_all_records_where", 'field "is_a_snapshot" = "false"'),
    ("VM.get_all_protection_statuses",),
    ("event.from", ["*"], "", 0.0),
    ("event.get_tables", {"vm": []}),
]


def vm(number: int) -> VmRef:
    return VmRef(derive_ref(str(number), "VM"))


def created(number: int) -> ev.VmCreated:
    return vm_created(vm(number), derive(str(number), "VM"))


def changes() -> Iterator[ev.Event]:
    """Yield deletions, edits and creations, beginning with the VMs that are read last."""
    for number in range(VMS - 1, 0, -2):
        yield ev.VmDestroyed(vm=vm(number))
        yield ev.FieldSet(object_class="VM", ref=vm(number - 1), field="name_label", value="new")
        yield created(VMS + number)


class Reader(Leader):
    """A user of a pool with many VMs."""

    def __init__(self) -> None:
        super().__init__()
        self.example: Example = given(*a_pool(1), *map(created, range(VMS)))
        self.writer.pool = self.example.pool

    async def read(self, method: str, *values: Any) -> Any:
        outcome = await self.call(method, await self.log_in("rita"), *values)
        assert isinstance(outcome, Success), outcome
        return outcome.value

    async def read_while_changing(self, events: Iterator[ev.Event], *call: Any) -> Any:
        """Return a call's result, and commit an event between any two of its steps."""
        reading = asyncio.create_task(self.read(*call))
        while not reading.done():
            if self.example.pool.views and (event := next(events, None)):
                self.example.and_given(event)
            await asyncio.sleep(0)
        return reading.result()


@pytest.mark.parametrize("call", READS, ids=lambda call: call[0])
async def test_a_large_read_shows_the_state_at_its_beginning(call: tuple[Any, ...]) -> None:
    reader = Reader()
    before, sequence = await reader.read(*call), reader.example.pool.sequence
    assert await reader.read_while_changing(changes(), *call) == before
    assert reader.example.pool.sequence > sequence
    assert not reader.example.pool.views
    assert not reader.api.reads.slots


@pytest.mark.parametrize("candidates_max", [7, 10_000], ids=["scan", "recent changes"])
async def test_event_from_loses_no_change_that_happens_during_a_response(
    monkeypatch: pytest.MonkeyPatch, candidates_max: int
) -> None:
    monkeypatch.setattr(event_from, "CANDIDATES_MAX", candidates_max)
    reader, events, token, known = Reader(), changes(), "", dict[str, Any]()
    for is_last in (False, False, False, True):
        reader.example.and_given(*(x for _, x in zip(range(90), events, strict=False)))
        call = ("event.from", ["vm"], token, 0.0)
        batch = await reader.read_while_changing(iter(()) if is_last else events, *call)
        operations = [event["operation"] for event in batch["events"]]
        assert operations == sorted(operations, key=["add", "mod", "del"].index)
        for event in batch["events"]:
            assert (known.pop(event["ref"], None) is None) == (event["operation"] == "add")
            known |= {event["ref"]: event["snapshot"]} if "snapshot" in event else {}
        assert len(known) == batch["valid_ref_counts"]["vm"]
        token = batch["token"]
    assert known == await reader.read("VM.get_all_records")


async def test_concurrent_reads_build_one_part_per_step(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, built = Reader(), [0]
    monkeypatch.setattr(marshal, "CACHED_RECORDS_MAX", 0)

    def count(record: dict[str, Any]) -> dict[str, Any]:
        built[-1] += 1
        return record

    monkeypatch.setattr(marshal, "WireRecord", count)
    reading = asyncio.gather(*(reader.read(*call) for call in 3 * (READS[0], READS[1], READS[3])))
    while not reading.done():
        built.append(0)
        await asyncio.sleep(0)
    assert sum(built) >= 9 * VMS
    assert max(built) <= 2 * RECORDS_PER_PART


async def test_a_user_with_too_many_unread_responses_waits_and_others_do_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reader = Reader()
    rita, root = await reader.log_in("rita"), await reader.log_in("root")
    with ExitStack() as unread:
        for _ in range(LARGE_READS.per_user_max):
            session = await reader.log_in("rita")
            call = Call(method="VM.get_all_records", parameters=[session], resources=unread)
            outcome: Any = await reader.api.call(call, PEER)
            assert isinstance(outcome.value, Streamed)
        waiting = asyncio.create_task(reader.call("VM.get_all_records", rita))
        assert isinstance(await reader.call("VM.get_all_records", root), Success)
        assert isinstance(await reader.call("VM.get_record", rita, vm(0)), Success)
        assert not waiting.done()
        monkeypatch.setattr(large_reads, "SLOT_TIMEOUT_S", 0.0)
        refused = await reader.call("VM.get_all_records", rita)
        assert isinstance(refused, Failure)
        assert refused.description[0] == "OPERATION_NOT_ALLOWED"
    assert isinstance(await waiting, Success)


async def test_one_session_cannot_take_all_slots_of_its_user() -> None:
    reader = Reader()
    greedy, other = await reader.log_in("rita"), await reader.log_in("rita")
    with ExitStack() as unread:
        call = Call(method="VM.get_all_records", parameters=[greedy], resources=unread)
        await reader.api.call(call, PEER)
        calls = (reader.call("VM.get_all_records", greedy) for _ in range(LARGE_READS.per_user_max))
        waiting = [asyncio.create_task(each) for each in calls]
        await asyncio.sleep(0)
        assert len(reader.api.reads.slots) == 1
        assert isinstance(await reader.call("VM.get_all_records", other), Success)
        assert not any(each.done() for each in waiting)
    assert all(isinstance(each, Success) for each in await asyncio.gather(*waiting))


def test_a_scoped_user_sees_the_same_however_small_the_parts_are(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with two_teams() as teams:
        anna = teams.user("anna", Role.VM_ADMIN, WEB)
        calls = [
            *READS[:2],
            ("SR.get_record", teams.pool.sr),
            ("VDI.get_all_records",),
            ("event.from", ["vm", "sr", "network"], "", 0.0),
            ("event.get_tables", {"vm": [], "sr": []}),
        ]
        whole = [anna.call(*call) for call in calls]
        monkeypatch.setattr(streaming, "PART_BYTES_MAX", 20)
        assert [anna.call(*call) for call in calls] == whole
        assert teams.web in str(whole)
        assert teams.db not in str(whole)
        assert teams.disk_of(teams.db) not in str(whole)


def test_a_hypothetical_failover_plan_changes_nothing() -> None:
    method = "pool.ha_compute_hypothetical_max_host_failures_to_tolerate"
    with two_teams() as teams:
        call, before = teams.pool.call, teams.pool.records("VM")
        tolerated = call(method, {teams.web: "restart"})
        assert tolerated < call(method, {}) == len(teams.pool.records("host"))
        task = teams.pool.record("task", call(f"Async.{method}", {teams.web: "restart"}))
        assert task["result"] == f"<value>{tolerated}</value>"
        assert teams.pool.records("VM") == before
