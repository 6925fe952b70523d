"""Large reads take short steps, show one state, lose no change, and have a quota."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest

from pool_master.core.api import event_from
from pool_master.core.log import events as ev
from pool_master.core.rules.access.rights import Rights
from pool_master.core.schema import marshal
from pool_master.core.schema.sizes import ARGUMENT_MEMBERS_MAX, MEMBERS_MAX
from pool_master.core.schema.streaming import RECORDS_PER_PART, Streamed
from pool_master.core.state import cache
from pool_master.core.state.subject import Grant
from pool_master.shell.api import large_reads
from pool_master.shell.api.visibility_cache import VisibilityCache
from pool_master.shell.audit import past_state
from pool_master.shell.http import streaming
from pool_master.shell.http.calls import Call, Failure, Success
from shared.limits.quotas import LARGE_READS
from shared.xenapi.enums import Role
from shared.xenapi.errors import EventsLost
from shared.xenapi.refs import VmRef, derive, derive_ref
from tests.support.facts import a_pool, vm_created
from tests.support.scopes import WEB, two_teams
from tests.support.spec import Example, given
from tests.unit.pool_master.shell.api.callers import PEER, Leader

VMS: Final = 4 * RECORDS_PER_PART
FAILOVER_PLAN: Final = "pool.ha_compute_vm_failover_plan"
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


@pytest.mark.parametrize("known", [("uuid",), ()])
async def test_a_long_list_of_fields_is_not_cached_with_the_records(known: tuple[str, ...]) -> None:
    reader = Reader()
    batch = await reader.read("event.from", ["vm"], "", 0.0, {"vm": 100 * ["unknown", *known]})
    assert {tuple(event["snapshot"]) for event in batch["events"]} == {known}
    assert [names for names, _ in reader.example.pool.wire_records[vm(0)]._parts] == [known]


async def test_a_subscription_has_a_limited_size() -> None:
    reader, classes = Leader(), [f"vm/{x}" for x in range(MEMBERS_MAX + 1)]
    refused = await reader.call("event.from", await reader.log_in("rita"), classes, "", 0.0)
    assert isinstance(refused, Failure)
    assert refused.description[0] == "VALUE_NOT_SUPPORTED"


def test_a_waiting_call_examines_the_changes_and_not_all_subscribed_objects() -> None:
    example = given(*a_pool(1), *map(created, range(10)))
    subscription = event_from.parse_subscription([f"vm/{vm(x)}" for x in range(10)])
    since = example.pool.sequence
    example.and_given(ev.ObjectTouched(object_class="VM", ref=vm(3)))
    stamps, looked_up = example.pool.stamps, list[str]()
    example.pool.stamps = cast("Any", SimpleNamespace(items=stamps.items, get=looked_up.append))
    assert [x.ref for x in event_from.changes_since(example.pool, subscription, since)] == [vm(3)]
    assert not looked_up


async def test_a_scoped_user_starts_again_while_another_user_occupies_the_past_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(past_state, "VIEWS_TIMEOUT_S", 0.0)
    replica: Any = SimpleNamespace(latest_savepoint=lambda **_: asyncio.sleep(0))
    leader, history = Leader(), past_state.PoolHistory(replica)
    history._position = 2
    audit: Any = SimpleNamespace(past=history, position_of=lambda *_: asyncio.sleep(0, 1))
    rights = Rights(leader.writer.pool, "anna", (Grant(Role.VM_ADMIN, (WEB,)),))
    session: Any = SimpleNamespace(ref="session", quota_owner="anna")
    read = large_reads.Read(leader.api.reads, session, ExitStack())
    with history._pool.view(), pytest.raises(EventsLost):
        await VisibilityCache(audit).at_sequence(rights, 1, writer=leader.writer, read=read)


async def test_repeated_references_do_not_multiply_a_table() -> None:
    result = await Reader().read("event.get_tables", {"vm": ["uuid"]}, 3 * [vm(1), vm(0)])
    assert result["tables"]["vm"]["ref"] == [vm(1), vm(0)]


async def test_a_read_fails_once_too_much_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, replayed = Reader(), list[int]()
    note_changes = cache.Cache.note_changes

    def count(self: cache.Cache) -> None:
        replayed.append(len(self._changes) if self._base else 0)
        note_changes(self)

    monkeypatch.setattr(cache, "VIEW_ROWS_MAX", 10)
    monkeypatch.setattr(cache.Cache, "note_changes", count)
    monkeypatch.setattr("pool_master.core.schema.streaming.VMS_PER_STEP", 1)
    events, method, session = changes(), FAILOVER_PLAN, await reader.log_in("root")
    reading = asyncio.create_task(reader.call(method, session, [], [*map(vm, range(40))]))
    while not reading.done():
        if reader.example.pool.views:
            reader.example.and_given(next(events))
        await asyncio.sleep(0)
    assert 0 < max(replayed) <= 10
    assert isinstance(refused := reading.result(), Failure)
    assert refused.description[0] == "OPERATION_NOT_ALLOWED"
    assert not reader.example.pool.views
    assert isinstance(await reader.call(method, session, [], [vm(0)]), Success)


async def test_one_users_queries_do_not_delay_those_of_another() -> None:
    reader = Reader()
    rita, root = await reader.log_in("rita"), await reader.log_in("root")
    many = [asyncio.create_task(reader.call("VM.get_uuid", rita, vm(0))) for _ in range(100)]
    await asyncio.sleep(0)
    assert isinstance(await reader.call("VM.get_uuid", root, vm(0)), Success)
    assert sum(task.done() for task in many) <= 5
    assert all(isinstance(x, Success) for x in await asyncio.gather(*many))


@pytest.mark.parametrize(
    "call",
    [
        (FAILOVER_PLAN, [], (ARGUMENT_MEMBERS_MAX + 1) * [""]),
        ("event.get_tables", {x: ARGUMENT_MEMBERS_MAX // 2 * [""] for x in ("vm", "sr")}),
    ],
    ids=["flat", "nested"],
)
async def test_a_huge_argument_is_refused_before_it_is_converted(
    monkeypatch: pytest.MonkeyPatch, call: tuple[Any, ...]
) -> None:
    leader, converted = Leader(), list[str]()
    session = await leader.log_in("root")
    monkeypatch.setattr(marshal, "_check_text", lambda text, _: converted.append(text))
    refused = await leader.call(call[0], session, *call[1:])
    assert not converted
    assert isinstance(refused, Failure)
    assert refused.description[0] == "VALUE_NOT_SUPPORTED"
