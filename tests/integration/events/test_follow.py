"""`vmpool.events.follow` delivers every event once and in order, or raises a clear error."""

import asyncio
from itertools import islice
from types import SimpleNamespace
from typing import Any, cast

import pytest

from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.audit import queries
from pool_master.shell.audit.index import AuditIndex
from pool_master.shell.audit.index_feed import IndexFeed
from pool_master.shell.http.calls import Call
from pool_master.shell.leader import publishing
from pool_master.shell.log.replica import AuditQuery
from shared.alerts import catalog
from shared.xenapi.enums import Role
from tests.integration.events.link import Link
from tests.support.scopes import PEER, WEB, two_teams
from vmpool import events
from vmpool.cli.log.events import EventFollower
from vmpool.events import ApiError, ClientError, PositionNotFound, Unreachable, follow
from vmpool.simulator.memory.replica import MemoryLogReplica


def test_a_consumer_resumes_exactly_after_its_position(
    link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    link.pool.call("VM.destroy", link.teams.web)
    everything = list(follow(wait=False))
    assert [x.sequence for x in everything] == list(range(1, len(everything) + 1))
    (destroyed,) = (x for x in everything if x.type == "VmDestroyed")
    assert (destroyed.object_name, destroyed.actor) == ("web", "user:root")
    # Neither short pages nor the limit on a response's details change any event.
    monkeypatch.setattr(events, "PAGE_EVENTS_MAX", 7)
    monkeypatch.setattr(queries, "DETAILS_BYTES_MAX", 2_000)
    for done in (1, len(everything) // 2, len(everything)):
        assert list(follow(everything[done - 1].position, wait=False)) == everything[done:]
    assert list(follow(start=len(everything) - 1, wait=False)) == everything[-2:]


def test_a_position_from_another_history_is_an_error(link: Link) -> None:
    # given: a pool with the same first events and terms, as after two restores of one backup
    with two_teams() as fork:
        own, link.user = link.user, fork.user("consumer", Role.READ_ONLY)
        fork.pool.wait(1)
        for name in "abcdefgh":
            fork.pool.call("VM.set_name_label", fork.web, name)
        running = follow()
        last = next(x for x in running if x.detail.get("value") == "h")
    link.user = own
    # then: the position is refused while this log is shorter, and after it has grown
    with pytest.raises(PositionNotFound, match="another pool"):
        next(follow(last.position))
    for number in range(20):
        link.pool.call("VM.set_name_label", link.teams.web, str(number))
    assert next(follow(start=last.sequence)).entry["id"] == last.entry["id"]
    for consumer in (follow(last.position), running):
        with pytest.raises(PositionNotFound, match="does not contain the position"):
            list(islice(consumer, 10))


@pytest.mark.parametrize("position", [5, 0, "5", "0/1-0/2024-04-20T12:00:00.000+00:00", b"x"])
@pytest.mark.usefixtures("link")
def test_a_value_that_is_not_a_position_is_an_error(position: Any) -> None:
    with pytest.raises(ClientError, match="not a position"):
        next(follow(position))


def test_a_scoped_user_is_refused_instead_of_missing_events(link: Link) -> None:
    assert link.user.refusal("event.get_log", {"after_position": "5"})[0] == "INVALID_VALUE"
    link.user = link.teams.user("anna", Role.VM_ADMIN, WEB)
    with pytest.raises(ApiError, match=r"RBAC_PERMISSION_DENIED.*whole pool"):
        next(follow())


def test_an_event_that_the_server_omits_is_an_error(link: Link) -> None:
    link.on_response = lambda page: page[:2] + page[3:]
    with pytest.raises(ClientError, match="omitted event 3"):
        list(follow(wait=False))


def test_a_lagging_replica_or_index_delays_events_and_loses_none(
    link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    everything, ready_at = list(follow(wait=False)), link.pool.loop.time() + 20
    find, catch_up = MemoryLogReplica.find_events, IndexFeed.catch_up

    async def find_late(replica: Any, query: AuditQuery) -> Any:
        return await find(replica, query) if link.pool.loop.time() > ready_at else []

    async def catch_up_late(feed: IndexFeed) -> int:
        return await catch_up(feed) if link.pool.loop.time() > ready_at + 20 else 1

    monkeypatch.setattr(MemoryLogReplica, "find_events", find_late)
    monkeypatch.setattr(IndexFeed, "catch_up", catch_up_late)
    assert (
        list(follow(everything[9].position, wait=False))[: len(everything) - 10] == everything[10:]
    )


def test_an_outage_is_retried_until_the_timeout(link: Link) -> None:
    def fail(_page: Any) -> None:
        raise Unreachable("no route")

    consumer, began = follow(retry_timeout_s=60), link.pool.loop.time()
    link.on_response = fail
    with pytest.raises(Unreachable, match="within 60 s: no route"):
        next(consumer)
    assert 60 <= link.pool.loop.time() - began < 70


def test_an_event_that_changes_no_object_ends_the_long_poll(link: Link) -> None:
    link.pool.wait(60)
    *_, last = follow(wait=False)

    async def be_denied() -> None:
        await asyncio.sleep(1)
        call = Call(method="VM.destroy", parameters=[link.user.session, link.teams.web])
        await link.teams.api.call(call, PEER)

    began, denial = link.pool.loop.time(), link.pool.loop.create_task(be_denied())
    assert next(follow(last.position)).type == "AccessDenied"
    assert link.pool.loop.time() - began < events.LONG_POLL_TIMEOUT_S / 2
    link.pool.run(asyncio.wait([denial]))


@pytest.mark.parametrize("template", ["pool", "settings/{}", "setting/{}/name_label"])
def test_no_client_can_make_the_leader_discard_its_audit_index(
    link: Link, monkeypatch: pytest.MonkeyPatch, template: str
) -> None:
    # given: a key of the index that is not an object, where the API expects a reference
    link.pool.call("VM.set_name_label", link.teams.web, "renamed")
    key, discarded = template.format(link.teams.web), list[AuditIndex]()
    monkeypatch.setattr(AuditIndex, "discard", lambda index: discarded.append(index))  # noqa: PLW0108 - must bind
    for method in ("VM.destroy", "VM.get_console_log", "Async.VM.destroy"):
        link.user.refusal(method, key)
    link.pool.call("VM.set_name_description", link.teams.web, key)
    assert list(follow(wait=False, retry_timeout_s=5))
    assert link.user.call("event.get_log", {"vm": key}) == []
    assert not discarded


@pytest.mark.parametrize("scope", [(), (WEB,)])
def test_the_command_does_not_follow_into_another_history(
    link: Link, scope: tuple[str, ...]
) -> None:
    # given: the pool is replaced by one with more events, after the first response
    own = link.teams.user("anna", Role.READ_ONLY, *scope)
    for number in range(20):
        link.pool.call("VM.set_name_label", link.teams.web, str(number))
    shown: list[Any] = []

    def show(page: list[Any]) -> None:
        assert not shown, "events of another history were shown"
        shown.extend(page)
        link.user = own

    printer: Any = SimpleNamespace(show=show)
    with two_teams() as fork:
        link.user = fork.user("anna", Role.READ_ONLY, *scope)
        fork.pool.wait(1)
        fork.pool.call("VM.set_name_label", fork.web, "discarded")
        with pytest.raises(ClientError, match="restored"):
            EventFollower(cast("Any", link), printer, {"type": "FieldSet"}).run(0)
    assert shown


def test_an_alert_is_active_while_the_audit_index_stops_the_stream(
    link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    def alerts() -> list[str]:
        pool = cast("Any", link.teams.api.leader.services).writer.pool
        return [alert.body for alert in active_alerts(pool, catalog.EVENT_STREAM_STALLED)]

    async def never_catch_up(_feed: IndexFeed) -> int:
        return 1

    monkeypatch.setattr(publishing, "FAILED_CHECKS_MIN", 1)
    link.pool.wait(2 * publishing.CHECK_INTERVAL_S)
    assert not alerts()
    with monkeypatch.context() as patch:
        patch.setattr(IndexFeed, "catch_up", never_catch_up)
        link.pool.call("VM.set_name_label", link.teams.web, "unpublished")
        link.pool.wait(2 * publishing.CHECK_INTERVAL_S)
        (text,) = alerts()
        assert "the audit index is being built" in text
    link.pool.wait(2 * publishing.CHECK_INTERVAL_S)
    assert not alerts()
