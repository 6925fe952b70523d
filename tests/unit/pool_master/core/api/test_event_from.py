"""event.from returns the changes since a token, and agrees with a full read."""

from typing import Final

import pytest
from hypothesis import given as given_any
from hypothesis import strategies as st

from pool_master.core.api.classes import CLASSES, RECORD_BUILDERS
from pool_master.core.api.event_from import (
    changes_since,
    parse_subscription,
    sequence_of,
    token_of,
    valid_ref_counts,
)
from pool_master.core.apply.record import apply_record
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.state import pool as pool_module
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.pool import TABLE_OF_CLASS
from shared.xenapi.enums import EventOperation
from shared.xenapi.errors import EventFromTokenParseFailure, EventSubscriptionParseFailure
from shared.xenapi.refs import NetworkRef, VifRef, VmRef, derive
from tests.support.facts import (
    ALICE,
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    host_joined,
    running,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VDI,
    SECOND,
    a_disk,
    pbd_ref,
    record,
    vbd_created,
    vdi_created,
)

ADD, MOD, DEL = EventOperation.ADD, EventOperation.MOD, EventOperation.DEL
EVERYTHING: Final = ["*"]
MAC: Final = "02:00:00:00:00:01"


def heard(
    example: Example, since: int, classes: list[str] | None = None
) -> list[tuple[str, EventOperation, str]]:
    found = changes_since(example.pool, parse_subscription(classes or EVERYTHING), since)
    return [(change.object_class, change.operation, change.ref) for change in found]


def named(vm: VmRef = VM, name: str = "x") -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=vm, field="name_label", value=name)


def test_the_empty_token_returns_all_objects_as_adds() -> None:
    example = given(*a_pool(1), *running(), ev.TaskCreated(task=task(1), uuid="t", name_label=""))
    everything = heard(example, sequence_of(""))
    assert {operation for _, operation, _ in everything} == {ADD}
    there = {ref for table in TABLE_OF_CLASS.values() for ref in getattr(example.pool, table)}
    assert {ref for _, _, ref in everything} == there


def test_the_empty_token_returns_no_deleted_objects() -> None:
    example = given(*a_pool(1), vm_created(), ev.VmDestroyed(vm=VM))
    assert VM not in {ref for _, _, ref in heard(example, -1)}


def test_what_was_made_changed_and_destroyed_is_an_add_a_mod_and_a_del() -> None:
    example = given(*a_pool(1), vm_created())
    since = example.pool.sequence
    example.and_given(vm_created(OTHER_VM, OTHER_VM_UUID))
    assert heard(example, since, ["vm"]) == [("VM", ADD, OTHER_VM)]
    example.and_given(named())
    assert heard(example, since, ["vm"]) == [("VM", ADD, OTHER_VM), ("VM", MOD, VM)]
    example.and_given(ev.VmDestroyed(vm=VM))
    assert heard(example, since, ["vm"]) == [("VM", ADD, OTHER_VM), ("VM", DEL, VM)]


def test_several_changes_of_one_object_are_one() -> None:
    example = given(*a_pool(1), vm_created())
    since = example.pool.sequence
    example.and_given(named(name="a"), named(name="b"), named(name="c"))
    assert heard(example, since) == [("VM", MOD, VM)]


def test_what_was_made_and_changed_since_is_an_add() -> None:
    example = given(*a_pool(1))
    since = example.pool.sequence
    example.and_given(vm_created(), named())
    assert ("VM", ADD, VM) in heard(example, since)


def test_what_was_made_and_destroyed_since_was_never_there() -> None:
    example = given(*a_pool(1))
    since = example.pool.sequence
    example.and_given(vm_created(), ev.VmDestroyed(vm=VM))
    assert heard(example, since) == []


def test_no_change_gives_no_events() -> None:
    example = given(*a_pool(1), vm_created())
    assert heard(example, example.pool.sequence) == []


def test_a_host_that_rejoined_is_not_reported_as_deleted() -> None:
    example = given(*a_pool(2))
    since = example.pool.sequence
    example.and_given(ev.HostDeclaredDead(host=HOST_2, evidence=""), ev.HostForgotten(host=HOST_2))
    assert ("host", DEL, HOST_2) in heard(example, since)
    example.and_given(host_joined(2))
    assert [change for change in heard(example, since) if change[2] == HOST_2] == [
        ("host", ADD, HOST_2)
    ]


def test_a_token_of_another_history_gives_everything() -> None:
    example = given(*a_pool(1), vm_created())
    assert heard(example, example.pool.sequence + 1) == heard(example, -1)


def test_residence_touches_the_host_and_the_consoles() -> None:
    example = given(*a_pool(1), vm_created())
    since = example.pool.sequence
    example.and_given(vm_started(console_rfb="here"))
    told = heard(example, since)
    (console,) = example.vm().consoles
    assert ("console", ADD, console) in told
    assert ("host", MOD, HOST) in told
    since = example.pool.sequence
    example.and_given(ev.VmHalted(vm=VM, reason=""))
    assert ("console", DEL, console) in heard(example, since)


def test_a_host_that_is_lost_or_back_changes_what_may_be_done_to_its_vms() -> None:
    example = given(*a_pool(1), *running())
    for event in (ev.HostDeclaredDead(host=HOST, evidence=""), ev.HostBecameLive(host=HOST)):
        since = example.pool.sequence
        example.and_given(event)
        assert ("VM", MOD, VM) in heard(example, since)


def test_only_a_bounded_number_of_deletions_is_remembered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pool_module, "TOMBSTONES_MAX", 5)
    example = given(*a_pool(1))
    for number in range(20):
        vm = VmRef(f"OpaqueRef:{number}")
        example.and_given(vm_created(vm, f"uuid-{number}"), ev.VmDestroyed(vm=vm))
    assert len(example.pool.tombstones) == 5
    assert example.pool.tombstones[-1].object_class == "VM_metrics"


def test_an_object_created_and_destroyed_in_one_commit_is_not_reported() -> None:
    example = given(*a_pool(1), vm_created())
    since = example.pool.sequence
    made = ev.TaskCreated(task=task(1), uuid="t", name_label="")
    events: list[ev.Event] = [made, named(name="new"), ev.TaskDestroyed(task=task(1))]
    recorded = [
        ev.RecordedEvent(since + number, 1, 0, ALICE, "", "", event)
        for number, event in enumerate(events, start=1)
    ]
    touched = apply_record(example.pool, recorded)
    assert [[ref for _, ref in each] for each in touched] == [[task(1)], [VM], [task(1)]]
    assert heard(example, since) == [("VM", MOD, VM)]
    assert heard(example, example.pool.sequence) == []
    assert not example.pool.tombstones


def everything_read(example: Example) -> dict[tuple[str, str], object]:
    return {
        (name, ref): build(example.pool, found)
        for name, build in RECORD_BUILDERS.items()
        for ref, found in getattr(example.pool, TABLE_OF_CLASS[name]).items()
    }


def test_a_change_of_host_liveness_modifies_the_objects_that_depend_on_it() -> None:
    network = NetworkRef("OpaqueRef:net")
    made = nev.NetworkCreated(network=network, uuid="n", config=NetworkConfig(bridge="br0"))
    config = VifConfig(device="0", network=network, VM=VM, MAC=MAC)
    vif = nev.VifCreated(vif=VifRef("OpaqueRef:vif"), uuid="v", config=config)
    example = a_disk(made, vif, vm_started(nics=(MAC,)), hosts=1)
    for event in (
        HostBecameUnreachable(host=HOST, evidence=""),
        ev.HostBecameLive(host=HOST),
        ev.HostDeclaredDead(host=HOST, evidence=""),
        ev.HostBecameLive(host=HOST),
    ):
        since, before = example.pool.sequence, everything_read(example)
        example = example.and_given(event)
        after = everything_read(example)
        changed = {key for key in after if after[key] != before.get(key)}
        assert {"SR", "VBD", "VIF", "VM"} <= {name for name, _ in changed}
        assert changed <= {(name, ref) for name, _, ref in heard(example, since)}


@pytest.mark.parametrize(
    "event",
    [
        sev.PbdDetached(pbd=pbd_ref(1)),
        sev.VdiMeasured(vdi=OTHER_VDI, virtual_size=1, physical_utilisation=0, missing=True),
        ev.FieldSet(object_class="VDI", ref=OTHER_VDI, field="read_only", value=True),
        ev.FieldSet(object_class="VDI", ref=OTHER_VDI, field="on_boot", value="reset"),
    ],
    ids=["PBD unplugged", "missing", "read-only", "reset on boot"],
)
def test_an_unplugged_vbd_is_reported_when_it_can_no_longer_be_plugged(event: ev.Event) -> None:
    unplugged = vbd_created(SECOND, vdi=OTHER_VDI, userdevice="1")
    example = a_disk(vdi_created(OTHER_VDI), vm_started(), unplugged)
    since = example.pool.sequence
    assert record(example, "VBD", SECOND)["allowed_operations"] == ["plug"]

    example.and_given(event)

    assert record(example, "VBD", SECOND)["allowed_operations"] == []
    assert ("VBD", MOD, SECOND) in heard(example, since)


def test_clients_can_see_what_they_missed_by_counts() -> None:
    example = given(*a_pool(2), *running())
    counts = valid_ref_counts(example.pool)
    there = {name: count for name, count in counts.items() if count}
    assert there == {
        **{"pool": 1, "host": 2, "host_metrics": 2, "host_cpu": 16, "sm": 7, "message": 1},
        # A guest, and the hosts' control domains with their consoles.
        **{"vm": 3, "vm_metrics": 3, "vm_guest_metrics": 1, "console": 4},
    }
    assert set(counts) == {model.name.lower() for model in CLASSES if model.has_get_all}


# --- subscriptions


@pytest.mark.parametrize(
    ("classes", "expected"),
    [
        (["*"], {VM, OTHER_VM, HOST}),
        (["vm"], {VM, OTHER_VM}),
        (["VM"], {VM, OTHER_VM}),
        (["host"], {HOST}),
        ([f"vm/{VM}"], {VM}),
        ([f"VM/{VM}", "host"], {VM, HOST}),
        ([f"host/{VM}"], set()),
        (["no_such_class"], set()),
        ([], set()),
    ],
)
def test_a_client_receives_only_what_it_subscribed_to(
    classes: list[str], expected: set[str]
) -> None:
    example = given(*a_pool(1), vm_created(), vm_created(OTHER_VM, OTHER_VM_UUID))
    found = changes_since(example.pool, parse_subscription(classes), -1)
    assert {change.ref for change in found} & {VM, OTHER_VM, HOST} == expected


@pytest.mark.parametrize("name", ["", "/", "vm/", "/x", "vm/a/b", "*/x/y"])
def test_a_malformed_subscription_is_refused(name: str) -> None:
    with pytest.raises(EventSubscriptionParseFailure) as refused:
        parse_subscription([name])
    assert refused.value.parameters == (name,)


# --- tokens


def test_tokens_are_positions_that_sort_as_text() -> None:
    tokens = [token_of(sequence) for sequence in (0, 9, 10, 10**15)]
    assert tokens == sorted(tokens)
    assert [sequence_of(token) for token in tokens] == [0, 9, 10, 10**15]
    assert sequence_of("") == -1


@pytest.mark.parametrize("token", ["x", "1", "1,", ",1", "-1,0", "1,2,3", " 1,2", "1" * 21 + ",0"])
def test_a_malformed_token_is_refused(token: str) -> None:
    with pytest.raises(EventFromTokenParseFailure) as refused:
        sequence_of(token)
    assert refused.value.parameters == (token,)


# --- I10

VMS: Final = [VmRef(f"OpaqueRef:vm-{number}") for number in range(3)]


def happening(example: Example, what: str, number: int) -> list[ev.Event]:
    """What comes about, where it can."""
    vm, uuid = VMS[number], derive(f"vm-{number}", "VM")
    if what == "create":
        return [] if vm in example.pool.vms else [vm_created(vm, uuid)]
    if what == "join":
        return [] if HOST_2 in example.pool.hosts else [host_joined(2)]
    possible: dict[str, ev.Event] = {
        "name": named(vm, str(example.pool.sequence)),
        "start": vm_started(vm, console_rfb="x"),
        "halt": ev.VmHalted(vm=vm, reason=""),
        "destroy": ev.VmDestroyed(vm=vm),
        "leave": ev.HostForgotten(host=HOST_2),
    }
    return [possible[what]] if what in possible else []


steps = st.lists(
    st.tuples(
        st.sampled_from(["create", "name", "start", "halt", "destroy", "leave", "join", "ask"]),
        st.integers(0, 2),
    ),
    max_size=30,
)


@given_any(steps=steps)
def test_following_tokens_gives_the_same_state_as_a_full_read(
    steps: list[tuple[str, int]],
) -> None:
    """A client that asks now and then ends with the refs that there are, and has seen each in its last state."""
    example = given(*a_pool(1))
    everything = parse_subscription(EVERYTHING)
    token = ""
    picture: dict[str, object] = {}
    for what, number in [*steps, ("ask", 0)]:
        example.and_given(*happening(example, what, number))
        if what != "ask":
            continue
        for change in changes_since(example.pool, everything, sequence_of(token)):
            if change.operation is DEL:
                assert picture.pop(change.ref, None) is not None, "a del of what was never told"
            else:
                picture[change.ref] = record_of(example, change.object_class, change.ref)
        token = token_of(example.pool.sequence)
    there = {
        ref: record_of(example, object_class, ref)
        for object_class, table in TABLE_OF_CLASS.items()
        for ref in getattr(example.pool, table)
    }
    assert picture == there


@given_any(steps=steps, back=st.integers(0, 30))
def test_object_subscriptions_get_the_same_events_as_full_ones(
    steps: list[tuple[str, int]], back: int
) -> None:
    example = given(*a_pool(1))
    for what, number in steps:
        example.and_given(*happening(example, what, number))
    since = example.pool.sequence - back
    single = [f"vm/{VMS[0]}", f"host/{HOST_2}", f"vm/{HOST_2}"]

    expected = [each for each in heard(example, since) if each[2] in {VMS[0], HOST_2}]

    assert sorted(heard(example, since, single)) == sorted(expected)


def record_of(example: Example, object_class: str, ref: str) -> object:
    record: object = getattr(example.pool, TABLE_OF_CLASS[object_class])[ref]
    return record


def test_deletions_are_reported_last() -> None:
    example = given(*a_pool(1), vm_created())
    since = example.pool.sequence
    example.and_given(ev.VmDestroyed(vm=VM), vm_created(OTHER_VM, OTHER_VM_UUID))
    operations = [operation for _, operation, _ in heard(example, since)]
    assert operations == sorted(operations, key=[ADD, MOD, DEL].index)
