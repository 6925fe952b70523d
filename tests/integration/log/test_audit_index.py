"""The audit index: searches by VM and category, names and old values, and its repair."""

import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from pool_master.core.api.accounts.roles import HTTP_PERMISSIONS
from pool_master.core.api.classes import CLASSES
from pool_master.core.apply.control_domain import control_domain_of
from pool_master.core.log import events as ev
from pool_master.core.log.access_events import AccessDenied
from pool_master.core.log.console_events import ConsoleLogRead
from pool_master.core.schema.datamodel import Audit
from pool_master.shell.audit import index as audit_index
from pool_master.shell.audit import index_feed
from pool_master.shell.audit.categories import CATEGORIES, DATA_ACCESS_METHODS, OUTCOMES
from pool_master.shell.audit.entries import full_entry
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.log.changes import ChangeNotifier
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.wording import describe_reference
from tests.golden.samples import _EVENTS
from tests.integration.log.followers import change, copy_in, follow_and_save, records_of
from tests.support.facts import HOST, MASTER, OTHER_VM, OTHER_VM_UUID, VM, a_pool, vm_created
from tests.support.spec import Example, given

Search = Callable[..., Any]
BOB = ev.Actor(ev.ActorKind.USER, "bob", "bob's session")


@asynccontextmanager
async def searching(directory: Path, example: Example, index: Path) -> AsyncIterator[Search]:
    """Yield `event.get_log` for a replica of the example's log, which no audit index has seen."""
    records = records_of(example)
    await follow_and_save(directory, records, len(records))
    writer = cast("Any", SimpleNamespace(tail=SimpleNamespace(position=len(records)), is_open=True))
    async with copy_in(directory) as replica:
        audit = AuditLog(replica, index_path=index)

        async def search(**filters: str) -> list[dict[str, str]]:
            return await audit.find(filters, ChangeNotifier(), writer)

        search.feed = audit.feed  # type: ignore[attr-defined]
        with closing(audit.feed.index):
            yield search


def set_field(field: str, value: object, vm: str = VM) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=vm, field=field, value=value)


def web(*events: ev.Event) -> Example:
    return given(*a_pool(1), vm_created(name_label="web"), *events)


async def test_a_setting_shows_its_old_and_new_value_and_the_name_of_that_time(
    tmp_path: Path,
) -> None:
    key = {"object_class": "VM", "ref": VM, "field": "other_config", "key": "a"}
    example = web(
        set_field("other_config", {"a": "1", "b": "same"}),
        set_field("name_label", "shop"),
        set_field("other_config", {"a": "2", "b": "same"}),
        set_field("order", 5),
    )
    example.record([ev.MapKeyRemoved(**key), ev.MapKeySet(**key, value="3")], actor=BOB)
    example.record([ev.VmDestroyed(vm=VM)])
    async with searching(tmp_path, example, tmp_path / "index") as search:
        found = await search(vm=VM)
    assert [entry["message"] for entry in found[2:]] == [
        "the name of web was changed from web to shop",
        "the setting a of shop was changed from 1 to 2",
        "the start order of shop was changed from 0 to 5",
        "the setting a of shop was removed (it was 2)",
        "the setting a of shop was changed from 2 to 3",
        "shop was deleted",
    ]
    assert found[-3]["action"] == found[-2]["action"] != found[-1]["action"]
    assert (found[1]["object_name"], found[-1]["object_name"]) == ("web", "shop")
    assert found[-1]["object_uuid"] == vm_created().uuid


async def test_the_change_of_one_key_does_not_store_the_whole_map_again(tmp_path: Path) -> None:
    field = {"object_class": "VM", "ref": VM, "field": "other_config"}
    large = {str(number): "x" * 150 for number in range(1_000)}
    example = web(
        ev.MapKeySet(**field, key="0", value="outdated"),
        set_field("other_config", large),
        *(ev.MapKeySet(**field, key="a/b", value=str(number)) for number in range(20)),
        ev.MapKeyRemoved(**field, key="1"),
        set_field("other_config", large | {"1": "back"}),
        ev.MapKeySet(**field, key="a/b", value="new"),
    )
    async with searching(tmp_path, example, tmp_path / "index") as search:
        found = await search(vm=VM)
    assert [entry["message"] for entry in found[-2:]] == [
        "the setting a/b of web was removed (it was 19); the setting 1 of web was set to back",
        "the setting a/b of web was set to new",
    ]
    assert (tmp_path / "index").stat().st_size < 500_000


async def test_a_search_in_small_pages_finds_what_a_scan_finds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_index, "SEARCH_PAGE_EVENTS", 3)
    example = web(vm_created(OTHER_VM, OTHER_VM_UUID))
    for number in range(40):
        vm = VM if number % 3 else OTHER_VM
        method = "VM.copy" if number % 2 else "VM.start"
        event = AccessDenied(method=method, vm=vm) if number % 5 else set_field("order", 1, vm)
        example.record([event], actor=BOB if number % 7 < 3 else MASTER, cause=method)
    async with searching(tmp_path, example, tmp_path / "index") as search:
        expected = [
            entry
            for entry in await search(limit="1000", type="AccessDenied", actor="bob")
            if (entry["refs"], entry["cause"]) == (VM, "VM.copy")
        ]
        filters = {"vm": VM, "category": "data-access,system", "outcome": "denied", "actor": "bob"}
        assert len(expected) > 3
        assert await search(**filters) == expected
        assert await search(**filters, limit="2") == expected[:2]
        assert await search(**filters, before="9999", limit="3") == expected[-3:]


async def test_a_control_domain_is_named_after_its_host(tmp_path: Path) -> None:
    example = web()
    example.record([ConsoleLogRead(vm=control_domain_of(HOST))], actor=BOB)
    async with searching(tmp_path, example, tmp_path / "index") as search:
        (entry,) = await search(type="ConsoleLogRead")
    assert "the control domain of " in entry["message"]
    assert HOST not in entry["message"]


async def test_every_event_type_is_indexed_and_described(tmp_path: Path) -> None:
    log = [
        ev.RecordedEvent(n, 1, 0, BOB, str(n), "test", event) for n, event in enumerate(_EVENTS, 1)
    ]
    records = records_of(cast("Example", SimpleNamespace(log=log)))
    with closing(audit_index.AuditIndex(tmp_path / "index")) as index:
        index.add(list(enumerate(records, 1)))
        entries = [full_entry(x, index.annotations([x], [x.sequence])[0]) for x in log]
    assert not [x for x in entries if x["message"].startswith(f"{x['type']}:")]
    assert ev.EVENT_TYPES.keys() >= CATEGORIES.keys() | OUTCOMES.keys()


@pytest.mark.parametrize("fault", ["garbage", "other version", "other log", "longer log"])
async def test_an_unusable_index_is_rebuilt(tmp_path: Path, fault: str) -> None:
    index = tmp_path / "index"
    other = web(*[set_field("name_label", "wrong")] * (3 if fault == "longer log" else 1))
    async with searching(tmp_path / "other", other, index) as search:
        await search(vm=VM)
    if fault == "garbage":
        index.write_bytes(b"x" * 10_000)
    elif fault == "other version":
        with closing(sqlite3.connect(index)) as connection:
            connection.execute("PRAGMA user_version = 99")
    async with searching(tmp_path, web(ev.VmDestroyed(vm=VM)), index) as search:
        assert (await search(type="VmDestroyed"))[0]["message"] == "web was deleted"
        assert (await search(vm=VM))[-1]["message"] == "web was deleted"


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE versions SET value = CAST(replace(value, 'web', 'wed') AS BLOB)",
        "ALTER TABLE event_keys RENAME COLUMN sequence TO other",
    ],
)
async def test_a_damaged_index_gives_no_wrong_answer(tmp_path: Path, damage: str) -> None:
    async with searching(tmp_path, web(ev.VmDestroyed(vm=VM)), tmp_path / "index") as search:
        expected = await search(vm=VM)
        with closing(sqlite3.connect(tmp_path / "index", isolation_level=None)) as connection:
            connection.execute(damage)
        with pytest.raises(OperationNotAllowed, match="discarded"):
            await search(vm=VM)
        assert await search(vm=VM) == expected


async def test_a_search_fails_if_the_index_is_emptied_after_its_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with searching(tmp_path, web(), tmp_path / "index") as search:
        feed = cast("Any", search).feed
        catch_up = feed.catch_up

        async def catch_up_and_lose_index() -> int:
            await catch_up()
            feed.index.discard()  # Another query has found it corrupt.
            return 0

        monkeypatch.setattr(feed, "catch_up", catch_up_and_lose_index)
        with pytest.raises(OperationNotAllowed, match="being rebuilt"):
            await search(category="change")


@pytest.mark.parametrize(
    "damage", ["UPDATE records SET data = substr(data, 1, length(data) - 1)", "DELETE FROM records"]
)
async def test_one_bad_record_does_not_make_the_other_events_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    monkeypatch.setattr(index_feed, "BATCH_RECORDS", 2)
    example = web(set_field("order", 1), ev.VmDestroyed(vm=VM))
    async with searching(tmp_path, example, tmp_path / "index") as search:
        change(tmp_path, f"{damage} WHERE position = {len(example.log) - 1}")
        assert (await search(type="VmCreated"))[0]["message"] == "web was created"
        assert (await search(type="VmDestroyed"))[0][
            "message"
        ] == f"{describe_reference(VM)} was deleted"
        with pytest.raises(OperationNotAllowed, match="vmpool log verify"):
            await search(vm=VM)


@pytest.mark.parametrize("actor", ["urn:bob", "user:urn:bob"])
async def test_a_user_name_may_contain_a_colon(tmp_path: Path, actor: str) -> None:
    example = web()
    example.record([set_field("order", 1)], actor=BOB)
    example.record([set_field("order", 2)], actor=ev.Actor(ev.ActorKind.USER, "urn:bob"))
    async with searching(tmp_path, example, tmp_path / "index") as search:
        assert [entry["actor"] for entry in await search(actor=actor)] == ["user:urn:bob"]


async def test_a_long_old_log_is_readable_while_its_index_is_built(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index_feed, "BATCH_RECORDS", 2)
    monkeypatch.setattr(index_feed, "QUERY_BACKLOG_RECORDS_MAX", 2)
    example = web(*[set_field("order", 1)] * 10, ev.VmDestroyed(vm=VM))
    async with searching(tmp_path, example, tmp_path / "index") as search:
        with pytest.raises(OperationNotAllowed, match="being built"):
            await search(vm=VM)
        assert (await search(type="VmDestroyed"))[0][
            "message"
        ] == f"{describe_reference(VM)} was deleted"
        await cast("Any", search).feed.maintain()
        assert len(await search(vm=VM)) == 12


async def test_the_log_is_readable_if_the_index_cannot_be_written(tmp_path: Path) -> None:
    async with searching(tmp_path, web(), tmp_path / "missing" / "index") as search:
        assert (await search(type="VmCreated"))[0][
            "message"
        ] == f"{describe_reference(VM)} was created"
        with pytest.raises(OperationNotAllowed, match="check the leader's disk"):
            await search(category="change")


@pytest.mark.parametrize(
    ("key", "value", "advice"),
    [
        ("type", "VmDeleted", "did you mean VmDestroyed"),
        ("category", "reads", "one of authentication"),
        ("outcome", "success,bad", "one of success"),
        ("action", "1," * 500, "at most 200"),
    ],
)
async def test_an_unknown_filter_value_is_refused(
    tmp_path: Path, key: str, value: str, advice: str
) -> None:
    async with searching(tmp_path, web(), tmp_path / "index") as search:
        with pytest.raises(InvalidValue, match=advice):
            await search(**{key: value})


def test_a_denial_of_any_disclosure_is_found_as_data_access() -> None:
    harmless = {Audit.NOTHING, Audit.ACTION, Audit.OWN_EVENT}
    declared = {name: each.audit for name, each in HTTP_PERMISSIONS.items()}
    declared |= {f"{x.name}.{each.name}": each.audit for x in CLASSES for each in x.methods}
    assert {
        name for name, audit in declared.items() if audit not in harmless
    } <= DATA_ACCESS_METHODS
