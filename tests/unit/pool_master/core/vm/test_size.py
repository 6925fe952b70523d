"""A VM's size is limited so that it fits into every message that carries it."""

import functools
from collections.abc import Callable
from typing import Any, Final

import pytest
from msgspec.structs import replace

from host_agent.shell.storage.files import DISKS_MAX as SCANNED_MAX
from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.api.guards.size_limits import assert_within_limits
from pool_master.core.cross_pool.incoming import decide_request
from pool_master.core.cross_pool.migrate_send import CROSS_POOL_CAPABILITY, SentVtpm
from pool_master.core.cross_pool.outgoing import build_request
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.hash_chain import GENESIS_HASH, UnsealedRecord, seal
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.networks.vifs import DEVICES
from pool_master.core.rules.storage.disks import DISKS_MAX, LAYERS_MAX
from pool_master.core.schema.datamodel import Kind, Qualifier
from pool_master.core.schema.sizes import (
    CLIENT_TASKS_MAX,
    MEMBERS_MAX,
    NAME_BYTES_MAX,
    SNAPSHOTS_MAX,
    VALUE_BYTES_MAX,
)
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import Operation
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from pool_master.core.storage.sr import CHANGES_PER_SCAN_MAX
from pool_master.core.vm.checkpoints import CHECKPOINT_CAPABILITY
from pool_master.shell.api.disk_calls import VTPM_BYTES_MAX
from pool_master.shell.log.writer import Proposal, encoded_size
from pool_master.shell.transfers.incoming import BODY_BYTES_MAX
from shared.messaging.bus import MESSAGE_BYTES_MAX
from shared.protocol.codec import encode
from shared.protocol.messages import CommandBatch, CommandSucceeded
from shared.xenapi.refs import (
    NULL_VDI,
    NetworkRef,
    SrRef,
    TaskRef,
    VdiRef,
    VifRef,
    VmRef,
    derive,
    derive_ref,
)
from tests.support.facts import (
    ALICE,
    HOST,
    HOST_3,
    POOL,
    VM,
    a_pool,
    domain_observation,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, Outcome, given
from tests.support.storage import (
    OTHER_VDI,
    SR,
    VBD,
    VDI,
    a_disk,
    an_sr,
    disk_observation,
    host_succeeded,
    storage_observation,
    vbd_created,
    vdi_created,
)

LONGEST: Final = "x" * (VALUE_BYTES_MAX - 20)
NETWORK: Final = NetworkRef(derive_ref("network", "network"))
SNAPSHOT: Final = VmRef(derive_ref("c1", "VM"))
ABILITIES: Final = (
    LIVE_SNAPSHOT_CAPABILITY,
    CHECKPOINT_CAPABILITY,
    STORAGE_MIGRATION_CAPABILITY,
    CROSS_POOL_CAPABILITY,
)
# What VM.migrate_send is told of another pool.
ELSEWHERE: Final = {
    "host": HOST_3,
    "ticket": "secret",
    "masters": "https://there",
    "hardware-version": "3",
}
THERE: Final = SrRef(derive_ref("there", "SR"))


def filled(class_name: str, make: Callable[[str], Any]) -> Any:
    """The creation of the largest object that a client may make; `make` takes a text for one of its fields."""
    room = CLASS_BY_NAME[class_name].bytes_max - len(encode(make("").config))
    return make("x" * (room - 4))  # A long text has a longer head than an empty one.


@functools.cache
def largest_vm() -> tuple[ev.Event, ...]:
    """A VM with all the devices that it can have, each with as much as clients may give."""
    shared = {"assume_network_is_shared": "true"}
    network = NetworkConfig(bridge="br0", other_config=shared)
    events: list[ev.Event] = [
        # In part by one map, in part by the other, as no field holds as much as a whole VM.
        filled(
            "VM",
            lambda text: vm_created(
                platform={"x": LONGEST}, other_config={"mac_seed": "", "x": text}, suspend_SR=SR
            ),
        ),
        nev.NetworkCreated(network=NETWORK, uuid=derive("network", "network"), config=network),
    ]
    layer = NULL_VDI
    for number in range(LAYERS_MAX - 2):
        below, layer = layer, VdiRef(derive_ref(f"layer/{number}", "VDI"))
        events.append(vdi_created(layer, parent=below))
    vdi = filled("VDI", lambda text: vdi_created(parent=layer, other_config={"x": text}))
    vbd = filled("VBD", lambda text: vbd_created(other_config={"x": text}))
    vif = filled("VIF", lambda text: vif_created("0", other_config={"x": text}))
    for name in map(str, range(DISKS_MAX)):
        disk, uuid = VdiRef(derive_ref(name, "VDI")), derive(name, "VDI")
        own = replace(vbd.config, VDI=disk, userdevice=name)
        events += [
            replace(vdi, vdi=disk, uuid=uuid, location=f"{uuid}.qcow2"),
            replace(vbd, vbd=derive_ref(name, "VBD"), uuid=derive(name, "VBD"), config=own),
        ]
    for device in DEVICES:
        own = replace(vif.config, device=device)
        events.append(
            replace(vif, vif=derive_ref(device, "VIF"), uuid=derive(device, "VIF"), config=own)
        )
    return tuple(events)


def vif_created(device: str, **changes: Any) -> nev.VifCreated:
    of_vm = VifConfig(device=device, network=NETWORK, VM=VM, MAC="02:00:00:00:00:00", **changes)
    return nev.VifCreated(vif=VifRef(""), uuid="", config=of_vm)


def with_largest_vm(*more: ev.Event) -> Example:
    """A pool with that VM, in an SR that is reached by as much as clients may say."""
    sr = an_sr(1, device_config={"location": "/" + "x" * 3_900})
    return given(*a_pool(1, capabilities=ABILITIES), *sr, *largest_vm(), *more)


def assert_fits(example: Example, outcome: Outcome) -> None:
    """Record what follows, and check that the log takes it, and the host what it is told."""
    known = len(example.log)
    outcome.then_apply()
    # As a host's report is named.
    proposal = Proposal(lambda _: [], ALICE, "x" * 100, "CommandSucceeded")
    record = UnsealedRecord(
        term=1,
        first_sequence=1,
        previous_hash=GENESIS_HASH,
        events=[event_to_plain(recorded) for recorded in example.log[known:]],
    )
    assert len(seal(record)) < encoded_size(proposal, outcome.events) + 200
    for _, command in plan_all_commands(example.pool):
        assert len(encode(CommandBatch(commands=(command,)))) < MESSAGE_BYTES_MAX


def carry_out(example: Example) -> None:
    """Let the host do all that it is told, until nothing is left."""
    while planned := plan_all_commands(example.pool):
        _, command = planned[0]
        running = example.pool.operations[TaskRef(command.task)]
        of_disks = isinstance(running, StorageOperationRecord)
        done = CommandSucceeded(
            command_id=command.command_id,
            task=command.task,
            vm_uuid=command.vm_uuid,
            incarnation=command.incarnation,
            observation=None if of_disks else domain_observation(incarnation=command.incarnation),
            storage=storage_observation() if of_disks else None,
        )
        assert_fits(example, example.when_host_reports(done))


# What users do with a VM, whether it runs, and what they did before.
CALLS: Final[dict[str, tuple[bool, tuple[tuple[Any, ...], ...]]]] = {
    "start": (False, (("VM.start", VM, False, False),)),
    "reboot": (True, (("VM.hard_reboot", VM),)),
    "clone": (False, (("VM.clone", VM, "x" * (NAME_BYTES_MAX - 10)),)),
    "copy": (False, (("VM.copy", VM, "copy", SR),)),
    "snapshot and revert": (False, (("VM.snapshot", VM, "kept", []), ("VM.revert", SNAPSHOT))),
    "snapshot while it runs": (True, (("VM.snapshot", VM, "kept", []),)),
    "checkpoint": (True, (("VM.checkpoint", VM, "kept"),)),
}


@pytest.mark.parametrize("calls", CALLS)
def test_the_largest_vm_fits_into_each_message_that_carries_it(calls: str) -> None:
    is_running, steps = CALLS[calls]
    example = with_largest_vm(*([vm_started()] if is_running else []))
    for method, *arguments in steps:
        assert_fits(example, example.when_called(method, *arguments))
        carry_out(example)


def test_the_largest_vm_moves_to_another_pool() -> None:
    example = with_largest_vm()
    disks = {derive_ref(str(number), "VDI"): THERE for number in range(DISKS_MAX)}
    networks = {derive_ref(device, "VIF"): NETWORK for device in DEVICES}
    sending = example.when_called("VM.migrate_send", VM, ELSEWHERE, True, disks, networks, {}, {})
    assert_fits(example, sending)
    (operation,) = example.pool.in_flight(Operation).values()
    request = build_request(example.pool, operation)
    assert request.sent is not None
    vtpm = SentVtpm(uuid="", contents=bytes(VTPM_BYTES_MAX))
    assert len(encode(replace(request, sent=replace(request.sent, vtpm=vtpm)))) < BODY_BYTES_MAX

    there = given(*a_pool(1, capabilities=ABILITIES), *an_sr(1, sr=THERE), largest_vm()[1])
    context = there.next_context("migration")
    events = decide_request(there.pool, request, HOST, context)
    assert_within_limits(there.pool, events, ALICE.name)
    assert_fits(there, Outcome(there, events, None))


@pytest.mark.parametrize(
    ("method", "arguments", "named"),
    [
        ("VM.add_to_platform", ("key", "x" * 900_000), "value"),
        ("VM.add_to_platform", ("x" * 900_000, ""), "key"),
        ("VM.set_platform", ({"a": LONGEST, "b": LONGEST},), "value"),
        ("VM.set_PV_args", ("ä" * (VALUE_BYTES_MAX // 2),), "value"),
        ("VM.set_tags", (["x" * 900_000],), "value"),
        ("VM.set_other_config", ({str(key): "" for key in range(MEMBERS_MAX + 1)},), "value"),
    ],
)
def test_what_is_too_large_is_refused(method: str, arguments: tuple[Any, ...], named: str) -> None:
    refusal = given(*a_pool(1), vm_created()).when_called(method, VM, *arguments).refusal
    assert refusal is not None
    assert (refusal.wire_code, refusal.parameters[0]) == ("VALUE_NOT_SUPPORTED", named)


@pytest.mark.parametrize("field", ["platform", "other_config", "NVRAM"])
def test_a_map_does_not_grow_beyond_its_limit_by_one_key_after_another(field: str) -> None:
    half = "x" * (VALUE_BYTES_MAX // 2 - 100)
    example = given(*a_pool(1), vm_created())
    for key in ("one", "two"):
        example.when_called(f"VM.add_to_{field}", VM, key, half).then_apply()
    refusal = example.when_called(f"VM.add_to_{field}", VM, "three", half).refusal
    assert refusal is not None
    assert (refusal.wire_code, refusal.parameters[0]) == ("VALUE_NOT_SUPPORTED", field)


def test_oversized_values_from_an_older_version_are_removable_and_block_no_settings() -> None:
    older = {"one": "x" * 900_000, "two": "x" * 900_000}
    example = given(*a_pool(1), vm_created(platform=older))
    assert example.answer("VM.get_platform", VM) == older | {"secureboot": "false"}
    for key in older:
        example.when_called("VM.set_name_label", VM, f"without {key}").then_apply()
        example.when_called("VM.set_actions_after_crash", VM, "destroy").then_apply()
        example.when_called("VM.remove_from_platform", VM, key).then_apply()
    example.when_called("VM.add_to_platform", VM, "one", "x").then_apply()


def test_a_tag_does_not_fit_into_a_full_set() -> None:
    refusal = given(*a_pool(1), vm_created(tags=(LONGEST,))).when_called(
        "VM.add_tags", VM, "new" + LONGEST[3:]
    )
    assert refusal.refusal is not None
    assert refusal.refusal.parameters[0] == "tags"


@pytest.mark.parametrize(
    ("class_name", "ref"),
    [("VM", VM), ("VDI", VDI), ("VBD", VBD), ("SR", SR), ("pool", POOL), ("host", HOST)],
)
def test_no_object_grows_beyond_its_limit_by_one_field_after_another(
    class_name: str, ref: str
) -> None:
    example, model = a_disk(hosts=1), CLASS_BY_NAME[class_name]
    refused = 0
    for field in model.fields:
        is_text = str(field.type) in {"string", "string set", "(string -> string) map"}
        for length in (VALUE_BYTES_MAX - 100, 4_000, 400) if is_text else ():
            values = {Kind.STRING: "x" * length, Kind.SET: ["x" * length]}
            value = values.get(field.type.kind, {"x": "x" * length})
            if field.qualifier is Qualifier.RW:
                outcome = example.when_called(f"{class_name}.set_{field.name}", ref, value)
                refused += outcome.refusal is not None
                example.record(outcome.events)
    record = example.pool.tables[class_name][ref]
    size = len(encode(getattr(record, "config", record)))
    assert refused
    assert size <= model.bytes_max


def test_a_vm_has_no_more_snapshots_than_its_limit() -> None:
    snapshots = [
        replace(vm_created(VmRef(f"OpaqueRef:{number}"), str(number)), snapshot_of=VM)
        for number in range(SNAPSHOTS_MAX)
    ]
    example = given(*a_pool(1), vm_created(), *snapshots)
    refusal = example.when_called("VM.snapshot", VM, "one more", []).refusal
    assert refusal is not None
    assert (refusal.wire_code, refusal.parameters[0]) == ("VALUE_NOT_SUPPORTED", "snapshots")


def test_a_user_has_no_more_tasks_than_the_limit_until_some_have_ended() -> None:
    example = given(*a_pool(1))
    for number in range(CLIENT_TASKS_MAX):
        example.when_called("task.create", str(number), "").then_apply()
    refusal = example.when_called("task.create", "one more", "").refusal
    assert refusal is not None
    assert refusal.parameters[0] == "tasks"
    ended = next(ref for ref, each in example.pool.tasks.items() if each.name_label == "7")
    example.and_given(ev.TaskSucceeded(task=ended)).when_called("task.create", "", "").then_apply()


def test_a_tasks_texts_are_limited() -> None:
    example = given(*a_pool(1))
    assert example.when_called("task.create", "backup", "x" * 20_000).refusal is not None
    example.when_called("task.create", "backup", "x" * 10_000).then_apply()
    example.when_called("task.add_to_other_config", task(2), "note", "x" * 5_000).then_apply()
    for more in (("add_to_other_config", "more"), ("set_result",)):
        method, *arguments = more
        call = f"task.{method}", task(2), *arguments, "x" * 20_000
        assert example.when_called(*call).refusal is not None


def test_a_scan_that_finds_as_many_disks_as_a_host_lists_fits_into_the_log() -> None:
    example = a_disk(hosts=1).when_called("SR.scan", SR).then_apply()
    names = [f"{derive(str(number), 'VDI')}.qcow2" for number in range(SCANNED_MAX)]
    found = [replace(disk_observation(name), backing="") for name in names]
    assert_fits(example, host_succeeded(example, 1, *found))
    assert len(example.pool.vdis) == CHANGES_PER_SCAN_MAX + 1


def test_clients_can_read_the_sum_of_impossibly_large_sizes() -> None:
    """Older versions believed what the header of an image says."""
    largest = vdi_created(OTHER_VDI, virtual_size=2**64 - 1)
    example = a_disk(largest, replace(largest, vdi=VdiRef("OpaqueRef:2"), uuid="2"), hosts=1)
    (sr,) = example.answer("SR.get_all_records").values()
    assert sr["virtual_allocation"] == 2**63 - 1
