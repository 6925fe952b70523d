"""Who may log in, with which roles, and role restrictions within a permitted method."""

from contextlib import nullcontext
from datetime import datetime, timedelta
from typing import Final

import msgspec
import pytest

from pool_master.core.api.accounts.subject import (
    CONSUMERS_MAX,
    CreateConsumer,
    CreateToken,
    decide_create_consumer,
    decide_create_token,
)
from pool_master.core.log import events as ev
from pool_master.core.log import subject_events as sev
from pool_master.core.log.codec import event_from_bytes, event_to_plain, without_secrets
from pool_master.core.log.context import Context
from pool_master.core.rules.access.roles import ROLE_REFS, highest
from pool_master.core.state.subject import SubjectConfig
from shared.protocol.codec import datetime_from_us, encode
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, PermissionDenied
from shared.xenapi.refs import SubjectRef, derive_ref
from tests.support.facts import BEGINNING_US, task
from tests.support.spec import bind, given

ANNA: Final = SubjectRef(derive_ref("c1", "subject"))
OPERATOR: Final = ROLE_REFS[Role.VM_OPERATOR]
MADE: Final = sev.SubjectCreated(
    subject=ANNA, uuid="anna's", config=SubjectConfig(subject_identifier="anna")
)


def test_a_user_gets_and_loses_roles() -> None:
    created = given().when_called("subject.create", {"subject_identifier": "anna"}).then_apply()
    assert created.answer("subject.get_roles", ANNA) == []
    created.when_called("subject.add_to_roles", ANNA, OPERATOR).then_apply()
    assert created.answer("subject.get_roles", ANNA) == [OPERATOR]
    permitted = created.answer("subject.get_permissions_name_label", ANNA)
    assert "vm.start" in permitted
    assert "vm.destroy" not in permitted
    created.when_called("subject.add_to_roles", ANNA, OPERATOR).then_refused("ROLE_ALREADY_EXISTS")
    created.when_called("subject.remove_from_roles", ANNA, OPERATOR).then_apply()
    created.when_called("subject.remove_from_roles", ANNA, OPERATOR).then_refused("ROLE_NOT_FOUND")
    created.when_called("subject.add_to_roles", ANNA, ANNA).then_refused("ROLE_NOT_FOUND")
    created.when_called("subject.destroy", ANNA).then_apply()
    assert created.answer("subject.get_all") == []


def test_two_subjects_never_have_the_same_name() -> None:
    again = (
        given(MADE).skip_commands(5).when_called("subject.create", {"subject_identifier": "anna"})
    )
    again.then_refused("SUBJECT_ALREADY_EXISTS")
    nameless = given().when_called("subject.create", {"subject_identifier": " "})
    nameless.then_refused("INVALID_VALUE", "subject_identifier", " ")


def test_of_several_roles_the_highest_counts() -> None:
    assert highest((Role.VM_ADMIN, Role.POOL_OPERATOR, Role.READ_ONLY)) is Role.POOL_OPERATOR
    assert highest(()) is None
    assert Role.POOL_ADMIN.includes(Role.READ_ONLY)
    assert not Role.VM_OPERATOR.includes(Role.VM_ADMIN)


def test_a_token_ends_in_the_future_or_is_refused() -> None:
    example = given()
    context = example.next_context("subject.create_token")

    def made(end: datetime) -> list[ev.Event]:
        request = CreateToken(subject_identifier="ci", role=OPERATOR, valid_until=end)
        return decide_create_token(example.pool, request, context, "$sha256$0")

    with pytest.raises(InvalidValue):
        made(context.now)
    end = context.now + timedelta(seconds=1)
    (token,) = made(end)
    assert isinstance(token, sev.SubjectCreated)
    assert datetime_from_us(token.valid_until_us) == end


def test_hashes_stay_in_the_log() -> None:
    for secret in (
        msgspec.structs.replace(MADE, credential="$sha256$0"),
        sev.SubjectPasswordSet(subject=ANNA, credential="$sha256$0"),
    ):
        assert b"sha256" in msgspec.json.encode(secret)
        assert b"sha256" not in msgspec.json.encode(without_secrets(secret))


def test_the_log_keeps_role_and_address_and_reads_what_had_none() -> None:
    anna = ev.Actor(ev.ActorKind.USER, "anna", "session", "vm-operator", "192.0.2.7")
    recorded = ev.RecordedEvent(1, 1, 0, anna, "c", "VM.start", ev.LoginSucceeded())
    plain = event_to_plain(recorded)
    assert event_from_bytes(encode(plain), sequence=1, term=1) == recorded
    old = event_from_bytes(encode(plain[:9]), sequence=1, term=1)
    assert old.actor == ev.Actor(ev.ActorKind.USER, "anna", "session")


@pytest.mark.parametrize(
    ("name", "role", "may"),
    [
        ("alice", Role.READ_ONLY, True),
        ("bob", Role.VM_POWER_ADMIN, False),
        ("bob", Role.POOL_OPERATOR, True),
    ],
)
def test_only_a_pool_operator_touches_the_tasks_of_others(name: str, role: Role, may: bool) -> None:
    example = given().when_called("task.create", "backup", "").then_apply()
    caller = ev.Actor(ev.ActorKind.USER, name, "s", role, "192.0.2.7")
    now = datetime_from_us(BEGINNING_US)
    for method, *arguments in (
        ("task.cancel",),
        ("task.destroy",),
        ("task.set_status", "cancelling"),
        ("task.set_progress", 0.5),
        ("task.set_result", "done"),
        ("task.set_error_info", ["X"]),
        ("task.set_other_config", {}),
        ("task.add_to_other_config", "destroy_at_end", "true"),
        ("task.remove_from_other_config", "x"),
    ):
        message, request = bind(method, task(1), *arguments)
        assert message.decide is not None
        context = Context(command_id="c9", now=now, actor=caller, label=method)
        with nullcontext() if may else pytest.raises(PermissionDenied, match=f"{method}/any"):
            message.decide(example.pool, request, context)


def test_consumers_are_few_and_stay_read_only() -> None:
    example = given()

    def create(name: str) -> None:
        request, context = CreateConsumer(subject_identifier=name), example.next_context("create")
        example.record(decide_create_consumer(example.pool, request, context, "$sha256$0"))

    for number in range(CONSUMERS_MAX):
        create(f"consumer {number}")
    with pytest.raises(OperationNotAllowed):
        create("one too many")
    ref, read_only = next(iter(example.pool.subjects)), ROLE_REFS[Role.READ_ONLY]
    assert len(example.answer("subject.get_consumers")) == CONSUMERS_MAX
    assert example.answer("subject.get_roles", ref) == [read_only]
    changes = {"add_to_roles": OPERATOR, "remove_from_roles": read_only, "set_scope": ["tag:a"]}
    for method, value in changes.items():
        refused = example.when_called(f"subject.{method}", ref, value).refusal
        assert isinstance(refused, OperationNotAllowed)
