"""The subject and the content of a published event depend only on the log up to that event."""

import asyncio
import json
import re
from itertools import cycle
from typing import Any, Final

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from jsonschema import Draft202012Validator
from msgspec.structs import replace

from docs.event_schemas import event_schema
from pool_master.core.cross_pool.migrate_send import TICKET
from pool_master.core.log import events as ev
from pool_master.core.log import subject_events as sev
from pool_master.core.log.restore_events import LogKeyCreated
from pool_master.core.state.arguments import Incoming, Outgoing
from pool_master.shell.audit.index import AuditIndex, AuditIndexError
from pool_master.shell.audit.publisher import RESYNC_INTERVAL_S
from pool_master.shell.log.changes import ChangeNotifier
from tests.golden.samples import _EVENTS, samples
from tests.integration.log.publishing import EVENTS_MAX, Stage, stage
from tests.support.event_schema import assert_matches_schema
from tests.support.facts import MASTER, VM, a_pool, running, vm_created
from vmpool.simulator.world.virtual_time import run_virtual, virtual

ANNA: Final = ev.Actor(ev.ActorKind.USER, "anna", "anna's session")
# Every event type. Objects of all classes are created, changed and deleted.
HISTORY: Final = (
    *a_pool(1),
    *running(name_label="web"),
    ev.FieldSet(object_class="VM", ref=VM, field="name_label", value="shop"),
    ev.VmHalted(vm=VM, reason="shut down"),
    ev.VmDestroyed(vm=VM),
    *_EVENTS,
)
# The size of a command, whether a user sends it, and what happens after it.
STEPS: Final = st.tuples(
    st.integers(5, 40), st.booleans(), st.sampled_from(("nothing", "pause", "loss", "restart"))
)


async def settled(leader: Stage) -> list[tuple[str, dict[str, str]]]:
    await asyncio.sleep(3 * RESYNC_INTERVAL_S)
    assert leader.heard() == leader.all_of_them()
    return leader.published()


@settings(max_examples=settings().max_examples // 10, deadline=None)
@example([(1, True, "pause")])
@given(st.lists(STEPS, min_size=1, max_size=8))
def test_publishing_at_once_equals_publishing_later(steps: list[tuple[int, bool, str]]) -> None:
    async def compare() -> None:
        async with stage() as leader:
            left = HISTORY
            for size, is_user, then in cycle(steps):
                if not left:
                    break
                await leader.happens(*left[:size], actor=ANNA if is_user else MASTER)
                left = left[size:]
                await asyncio.sleep(0 if then == "nothing" else 1.0)
                if then == "loss":
                    leader.lose_last(2 * size)
                elif then == "restart":
                    await leader.restart()
            at_once = await settled(leader)

            leader.lose_last(EVENTS_MAX)
            await leader.restart()

            assert await settled(leader) == at_once
            everything = {"complete": "true", "limit": "1000"}
            entries = await leader.audit.find(everything, ChangeNotifier(), leader.writer)
            assert entries == [entry for _, entry in at_once]

    run_virtual(compare())


@virtual
async def test_an_object_of_any_class_has_its_deletion_on_the_subject_of_its_creation() -> None:
    async with stage() as leader:
        for event in HISTORY:
            await leader.happens(event)
        published = await settled(leader)
    subjects: dict[str, str] = {}
    deleted = set()
    for subject, entry in published:
        detail = json.loads(entry["detail"])
        if entry["type"].endswith(("Created", "Introduced", "Joined")) and "uuid" in detail:
            subjects[entry["refs"].split()[0]] = detail["uuid"]
        elif entry["type"].endswith(("Destroyed", "Forgotten")) and "Task" not in entry["type"]:
            uuid = subjects[entry["refs"].split()[0]]
            assert subject == leader.topics.event(entry["object_class"], uuid, entry["type"])
            deleted.add(entry["object_class"])
    assert deleted >= {"VM", "VDI", "VBD", "VIF", "SR", "PBD", "network", "host", "subject"}
    own = [x for subject, x in published if subject.split(".")[4] == vm_created().uuid]
    life = [(x["type"], x["object_name"]) for x in own]
    assert life[life.index(("VmHalted", "shop")) + 1] == ("VmDestroyed", "shop")


@virtual
@pytest.mark.parametrize("uuid", ["", "a b", "a.b", ">", "*", "a\r\nPUB x", "é", "x" * 5_000])
async def test_a_uuid_cannot_change_the_form_of_a_subject(uuid: str) -> None:
    async with stage() as leader:
        await leader.happens(*a_pool(1), vm_created(VM, uuid))
        assert (await settled(leader))[-1][0] == leader.topics.event("VM", "unknown", "VmCreated")


@virtual
async def test_events_wait_for_the_audit_index_instead_of_losing_their_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(*_arguments: Any) -> None:
        raise AuditIndexError("the disk is full")

    async with stage() as leader:
        with monkeypatch.context() as patch:
            patch.setattr(AuditIndex, "annotations", fail)
            await leader.happens(*a_pool(1), vm_created(name_label="web"))
            await asyncio.sleep(3 * RESYNC_INTERVAL_S)
            assert leader.heard() == []
        assert (await settled(leader))[-1][1]["object_name"] == "web"


@virtual
async def test_every_published_event_matches_its_documented_schema() -> None:
    async with stage() as leader:
        for event in (*HISTORY, *(x.event for name, x in samples().items() if "." in name)):
            await leader.happens(event, actor=ANNA)
        published = await settled(leader)
    assert {entry["type"] for _, entry in published} == ev.EVENT_TYPES.keys()
    for _, entry in published:
        assert_matches_schema(entry)


def test_the_schema_is_valid_and_all_fields_that_sound_secret_are_reviewed() -> None:
    schema = event_schema()
    Draft202012Validator.check_schema(schema)
    found = {
        f"{name}.{field}"
        for name, definition in schema["$defs"].items()
        for field in definition.get("properties", ())
        if re.search("passw|secret|credential|ticket|seed|(?<!is_)token|_key$", field)
    }
    removed = {
        "SubjectCreated.credential",
        "SubjectPasswordSet.credential",
        "Outgoing.ticket",
        "LogKeyCreated.credential",
    }
    # These are the IDs of a stored secret, of a libvirt secret and of a VTPM.
    public = {"DirectoryConfig.bind_password_id", "NetworkAccess.secret", "StorageConfig.vtpm_key"}
    assert found == removed | public


@virtual
async def test_no_secret_is_published() -> None:
    secret = "the-secret"

    def with_secret(event: ev.Event) -> ev.Event | None:
        match event:
            case sev.SubjectCreated() | sev.SubjectPasswordSet() | LogKeyCreated():
                return replace(event, credential=secret)
            case ev.OperationAccepted(arguments=Outgoing() as outgoing):
                return replace(event, arguments=replace(outgoing, ticket=secret))
            case ev.OperationAccepted(arguments=Incoming() as incoming):
                contents = dict.fromkeys(incoming.contents, secret)
                return replace(event, arguments=replace(incoming, contents=contents))
            case ev.TaskCreated():
                return replace(event, parameters=(VM, {TICKET: secret}))
            case _:
                return None

    events = list(filter(None, (with_secret(each.event) for each in samples().values())))
    async with stage() as leader:
        await leader.happens(*a_pool(1), *events)
        assert all(secret in repr(event) for event in events)
        assert secret not in repr(await settled(leader))
