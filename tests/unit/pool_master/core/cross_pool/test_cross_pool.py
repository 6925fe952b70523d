"""Cross-pool migration: despite lost messages, at most one pool runs the guest."""

from collections.abc import Callable
from typing import Any, Final

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from pool_master.core.cross_pool.migrate_send import (
    CROSS_POOL_CAPABILITY,
    MigrationResponse,
    MigrationState,
    Stage,
)
from pool_master.core.cross_pool.outgoing import build_request, refusal_response
from pool_master.core.log.backup_events import BackupScheduleSet
from pool_master.core.log.codec import without_secrets
from pool_master.core.log.events import FieldSet, TaskDestroyed, VmDestroyed, VmHalted
from pool_master.core.log.network_events import NetworkCreated
from pool_master.core.log.vtpm_events import VtpmCreated
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.migration.hand_over import incoming_permits
from pool_master.core.protection.backup.overdue import decide_overdue_backups
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.device_limits import attached_limits
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.networks.vifs import new_vif, traffic_filter
from pool_master.core.state.network import NetworkConfig, VifConfig
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.subject import Actor, ActorKind
from pool_master.core.state.task import Operation
from shared.protocol.certificate import HostCa
from shared.protocol.devices import DeviceLimit
from shared.protocol.messages import VTPM_STATE, MigrateDomain
from shared.protocol.storage import CreateDisks, DiskConfig
from shared.protocol.vtpm import VTPM
from shared.xenapi.enums import PowerState, Role, VifLockingMode, VmOperation
from shared.xenapi.errors import (
    OtherOperationInProgress,
    VmMigrateContactRemoteServiceFailed,
)
from shared.xenapi.refs import NULL, NetworkRef, VmRef, VtpmRef, derive, derive_ref
from tests.support.controllers import run_until_stable
from tests.support.facts import (
    HOST,
    HOST_3,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    VM_UUID,
    a_pool,
    host_described,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, assert_halted, request_for
from tests.support.spec import given as has
from tests.support.storage import SECOND, VBD, VDI, record, vbd_created
from tests.unit.pool_master.core.cross_pool.two_pools import (
    SEND,
    THERE,
    TICKET,
    VM_THERE,
    TwoPools,
    leaving,
    receiving,
    resting,
)


def a_vif(device: str, mac: str) -> VifConfig:
    return VifConfig(device=device, MAC=mac, VM=VM, network=NetworkRef(NULL))


def moving() -> TwoPools:
    """The other pool is ready, and the guest on its way."""
    pools = TwoPools().send()
    pools.ask()
    pools.host_there_works()
    pools.ask()
    return pools


def given_up() -> TwoPools:
    """Nothing of the guest is left at its host."""
    pools = moving()
    pools.guest_moves()
    pools.host_here_reports()
    return pools


def disks_of(pools: TwoPools) -> list[dict[str, Any]]:
    """The disks of the VM in the other pool."""
    vm = record(pools.there, "VM", VM_THERE)
    return [record(pools.there, "VDI", record(pools.there, "VBD", x)["VDI"]) for x in vm["VBDs"]]


def test_the_other_pool_cannot_make_the_host_insert_one_of_its_files() -> None:
    pools = TwoPools().send()
    drive = DiskConfig(device="sda", source="/etc/shadow")
    there = MigrateDomain(
        destination_host="h", destination_uri="u", migrate_uri="", drives=(drive,)
    )
    pools.hear(Stage.PREPARE, MigrationResponse(state=MigrationState.READY, migrate_command=there))
    ((_, command),) = plan_commands(pools.here.pool, [task(1)])
    assert isinstance(command.action, MigrateDomain)
    assert command.action.drives == ()


def test_a_running_vm_migrates_to_another_pool() -> None:
    pools = moving()
    ((host, command),) = plan_commands(decode_pool(encode_pool(pools.here.pool)), [task(1)])
    assert host == HOST
    assert isinstance(command.action, MigrateDomain)
    assert command.action.destination_uri == "test://h3/"
    assert [disk.device for disk in command.action.disks] == ["vda"]
    assert pools.there.vm(VM_THERE).power_state is PowerState.HALTED

    pools.guest_moves()
    pools.host_here_reports()
    assert not pools.is_running_remotely
    pools.ask()
    pools.host_there_works()
    assert (pools.runs_here, pools.is_running_remotely) == (False, True)
    assert pools.there.vm(VM_THERE).power_state is PowerState.RUNNING
    assert pools.there.vm(VM_THERE).resident_on == HOST_3
    (disk,) = disks_of(pools)
    assert (disk["SR"], disk["missing"], disk["name_label"]) == (THERE, False, "")

    pools.ask()
    assert VM not in pools.here.pool.vms
    assert pools.here.pool.tasks[task(1)].result == f"<value>{VM_THERE}</value>"
    assert record(pools.here, "VDI", VDI)["current_operations"] != {}  # it is being deleted


def test_a_vm_arrives_with_the_rate_limits_that_it_had_when_it_was_described() -> None:
    limit = {"qos_algorithm_type": "ratelimit", "qos_algorithm_params": {"iops": "9"}}
    settings = (FieldSet(object_class="VBD", ref=VBD, field=k, value=v) for k, v in limit.items())
    pools = TwoPools(here=leaving(*settings)).send()
    change = pools.here.when_called("VBD.set_qos_algorithm_params", VBD, {"iops": "5"})
    assert isinstance(change.refusal, OtherOperationInProgress)
    pools.ask()
    pools.host_there_works()
    pools.ask()
    pools.guest_moves()
    pools.host_here_reports()
    pools.ask()
    pools.host_there_works()
    assert attached_limits(pools.there.pool, VM_THERE) == {"vda": DeviceLimit(iops=9)}
    assert pools.there.vm(VM_THERE).pending_limits is not None


def test_the_destination_host_admits_only_this_guest_with_its_own_resources() -> None:
    pools = TwoPools().send()
    pools.ask()
    assert incoming_permits(pools.there.pool, HOST_3, VM_UUID) == ()
    pools.host_there_works()
    (arrival,) = incoming_permits(pools.there.pool, HOST_3, VM_UUID)
    assert arrival.source == pools.here.pool.hosts[HOST].address
    assert arrival.memory_max == pools.here.vm().config.memory_static_max
    assert [file.rpartition("/")[0] for file in arrival.files] == ["/srv/disks"]


def test_a_hand_over_that_fails_leaves_the_guest_here_and_nothing_there() -> None:
    pools = moving()
    pools.hand_over_fails()
    assert pools.here.vm().power_state is PowerState.RUNNING
    assert pools.here.pool.tasks[task(1)].error_info[0] == "VM_MIGRATE_FAILED"
    coming = pools.coming
    assert coming is not None
    request = pools.last_request(Stage.ABANDON)
    assert pools.answer(request).state is MigrationState.ABSENT
    assert VM_THERE not in pools.there.pool.vms
    assert len(pools.there.pool.stale_domains) == 1


def test_migration_to_a_host_with_an_older_qemu_is_refused() -> None:
    older = replace(
        host_described(3, capabilities=(STORAGE_MIGRATION_CAPABILITY, VTPM)),
        hypervisor="qemu",
        software_version={"hypervisor": "7.2.22"},
    )
    flags = {"vendor": "GenuineIntel", "machine": "pc-q35-10.0"}
    here = leaving(vm_started(cpu_flags=flags))
    answer = TwoPools(here=here, there=receiving(older)).send().ask()
    assert answer is not None
    assert "newer than the host's" in answer.error[-1]


def test_a_refusal_by_the_destination_pool_changes_nothing() -> None:
    pools = TwoPools(there=receiving(vm_created())).send()
    pools.ask()
    assert pools.here.pool.tasks[task(1)].error_info == ("DUPLICATE_VM", VM)
    assert pools.here.vm().current_operations == {}
    assert pools.there.vm().current_operations == {}


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        ({"uuid": "../../etc"}, "INVALID_VALUE"),
        ({"vifs": (a_vif("0", "x\n"),)}, "MAC_INVALID"),
        ({"vifs": (a_vif("../0", "02:00:00:00:00:01"),)}, "INVALID_DEVICE"),
    ],
)
def test_an_incoming_vm_with_invalid_identifiers_is_refused(
    sent: dict[str, Any], error: str
) -> None:
    """Any holder of a ticket controls the description of the incoming VM."""
    pools = TwoPools().send()
    assert pools.operation is not None
    request = build_request(pools.here.pool, pools.operation)
    assert request.sent is not None
    answer = pools.answer(replace(request, sent=replace(request.sent, **sent)))
    assert answer.error[0] == error
    assert VM_THERE not in pools.there.pool.vms


@pytest.mark.parametrize("role", [Role.VM_POWER_ADMIN, Role.POOL_OPERATOR])
def test_a_disabled_vif_passes_no_traffic_in_the_other_pool(role: Role) -> None:
    lan = NetworkRef("OpaqueRef:lan")
    created = NetworkCreated(network=lan, uuid="lan", config=NetworkConfig(bridge="xapi0"))
    pools = TwoPools(here=resting(), there=receiving(created)).send()
    pools.there.actor = Actor(ActorKind.USER, "user", role=role)
    assert pools.operation is not None
    request = build_request(pools.here.pool, pools.operation)
    assert request.sent is not None
    vif = replace(
        a_vif("0", "02:00:00:00:00:01"), network=lan, locking_mode=VifLockingMode.DISABLED
    )
    assert not pools.answer(replace(request, sent=replace(request.sent, vifs=(vif,)))).error
    (arrived,) = pools.there.pool.vifs.values()
    is_blocked, *_ = traffic_filter(created.config, arrived.config)
    assert is_blocked


@pytest.mark.parametrize("is_running", [True, False])
def test_a_nic_does_not_lose_its_security_group_in_the_other_pool(*, is_running: bool) -> None:
    lan = NetworkRef("OpaqueRef:lan")
    created = NetworkCreated(network=lan, uuid="lan", config=NetworkConfig(bridge="xapi0"))
    pools = TwoPools(here=resting(), there=receiving(created)).send()
    assert pools.operation is not None
    request = build_request(pools.here.pool, pools.operation)
    assert request.sent is not None
    vif = replace(a_vif("0", "02:00:00:00:00:01"), network=lan, security_groups=("web",))
    sent = replace(request.sent, vifs=(vif,), is_halted=not is_running)
    error = pools.answer(replace(request, sent=sent)).error
    assert ("security group web" in str(error)) == is_running
    arrived = [
        (x.config.security_groups, x.config.disconnected) for x in pools.there.pool.vifs.values()
    ]
    assert arrived == ([] if is_running else [(("web",), True)])


def test_the_destination_host_gets_the_source_pools_ca_before_the_transfer() -> None:
    """This also applies without disks.

    The host accepts no other host of that pool, and no other guest.
    """
    authority = HostCa(certificate="theirs")
    pools = TwoPools(here=given_vm_without_disks()).send(
        "VM.migrate_send", VM, TICKET, True, {}, {}
    )
    assert pools.operation is not None
    request = build_request(pools.here.pool, pools.operation, authority)
    assert pools.answer(request).state is MigrationState.PREPARING
    assert pools.coming is not None
    ((_, command),) = plan_commands(pools.there.pool, [pools.coming.task])
    assert command.action == CreateDisks(specs=(), authority=authority)
    assert incoming_permits(pools.there.pool, HOST_3, VM_UUID) == ()
    pools.host_there_works()
    assert pools.answer(request).state is MigrationState.READY
    (arrival,) = incoming_permits(pools.there.pool, HOST_3, VM_UUID)
    assert arrival.authority == authority


def given_vm_without_disks() -> Example:
    capabilities = (STORAGE_MIGRATION_CAPABILITY, CROSS_POOL_CAPABILITY)
    return has(*a_pool(2, capabilities=capabilities), vm_created(), vm_started())


def test_a_check_asks_the_other_pool_and_creates_nothing() -> None:
    check = ("VM.assert_can_migrate", *SEND[1:])
    pools = TwoPools().send(*check)
    pools.ask()
    assert pools.here.pool.tasks[task(1)].error_info == ()
    assert VM_THERE not in pools.there.pool.vms
    pools = TwoPools(there=receiving(vm_created())).send(*check)
    pools.ask()
    assert pools.here.pool.tasks[task(1)].error_info == ("DUPLICATE_VM", VM)


def test_an_unreachable_pool_fails_the_migration_before_it_has_begun() -> None:
    pools = TwoPools().send()
    pools.hear(Stage.PREPARE, refusal_response(VmMigrateContactRemoteServiceFailed()))
    assert pools.operation is None
    assert pools.here.vm().power_state is PowerState.RUNNING


def test_a_migrated_vm_is_not_started_until_the_destination_pool_responds() -> None:
    pools = given_up()
    pools.here.when(request_for("VM.power_state_reset", vm=VM)).then_refused(
        "HOST_IS_LIVE", _host_there(pools)
    )
    pools.here.when_lost(HOST).then_apply()
    pools.here.when(request_for("VM.power_state_reset", vm=VM)).then_refused(
        "HOST_IS_LIVE", _host_there(pools)
    )
    pools.ask()
    pools.host_there_works()
    pools.ask()
    assert VM not in pools.here.pool.vms


def _host_there(pools: TwoPools) -> str:
    return pools.there.pool.hosts[HOST_3].uuid


def test_a_guest_that_did_not_arrive_is_halted_here_with_its_disks() -> None:
    pools = given_up()
    pools.has_copy = False
    pools.ask()
    pools.host_there_works()
    pools.ask()
    assert_halted(pools.here)
    assert record(pools.here, "VDI", VDI)["current_operations"] == {}
    assert VM_THERE not in pools.there.pool.vms


def test_no_disk_is_lost_if_the_destination_dies_during_the_hand_over() -> None:
    pools = given_up()
    pools.ask()
    pools.there.when_lost(HOST_3).then_apply()
    pools.ask()
    assert VM not in pools.here.pool.vms
    assert record(pools.here, "VDI", VDI)["current_operations"] == {}
    assert_halted(pools.there, VM_THERE)
    assert disks_of(pools)[0]["missing"] is False


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_vm_that_has_left_the_other_pool_meanwhile_is_not_started_here(is_lost: bool) -> None:
    pools = given_up()
    pools.ask(is_answered=False)
    if is_lost:
        pools.there.when_lost(HOST_3).then_apply()
        pools.there.record([VmDestroyed(vm=VM_THERE)])
    else:
        pools.host_there_works()
        (arrived,) = pools.there.pool.tasks
        pools.there.record([VmHalted(vm=VM_THERE, reason="it went on"), VmDestroyed(vm=VM_THERE)])
        pools.there.record([TaskDestroyed(task=arrived)])
    answer = pools.ask()
    assert answer is not None
    assert answer.state is MigrationState.UNKNOWN
    pools.here.when_called("VM.start", VM, False, False).then_refused(
        "VM_BAD_POWER_STATE", VM, "halted", "running"
    )
    pools.here.when(
        request_for("VM.abandon_migration", vm=VM, reason="it was deleted there")
    ).then_apply()
    assert_halted(pools.here)


def test_a_vm_is_taken_back_from_a_pool_that_is_lost_for_ever() -> None:
    pools = moving()
    abandon_migration = request_for("VM.abandon_migration", vm=VM, reason="it burned down")
    pools.here.when(abandon_migration).then_refused(
        "OPERATION_NOT_ALLOWED",
        "the VM has no cross-pool migration that is waiting for the destination pool's final "
        "response",
    )
    pools.guest_moves()
    pools.here.when_done(1).then_apply()
    pools.here.when(abandon_migration).then_apply()
    assert_halted(pools.here)


def test_a_restored_vm_still_awaits_its_first_start_in_the_other_pool() -> None:
    pools = TwoPools(here=resting(set_state(VM, "awaits_manual_start", value=True))).send()
    pools.ask()
    pools.ask()
    assert pools.there.vm(VM_THERE).awaits_manual_start


def test_the_destination_pool_owns_a_halted_vm_after_copying_its_disks() -> None:
    pools = TwoPools(here=resting()).send()
    pools.ask()
    pools.ask()
    assert record(pools.here, "VDI", VDI)["allowed_operations"] == []
    error = operation_error(pools.here.vm(), VmOperation.START)
    assert isinstance(error, OtherOperationInProgress)
    assert [disk["missing"] for disk in disks_of(pools)] == [True]

    pools.host_there_works()
    pools.ask()
    pools.ask()
    assert pools.there.vm(VM_THERE).power_state is PowerState.HALTED
    assert [disk["missing"] for disk in disks_of(pools)] == [False]
    assert VM not in pools.here.pool.vms
    assert pools.there.pool.in_flight(Operation) == {}


@pytest.mark.parametrize("vm", [leaving, resting])
def test_a_tpm_goes_with_its_vm_and_stays_with_one_that_does_not_leave(
    vm: Callable[..., Example],
) -> None:
    tpm = VtpmCreated(vtpm=VtpmRef(derive_ref("tpm", "VTPM")), uuid=derive("tpm", "VTPM"), vm=VM)

    stays = TwoPools(here=vm(tpm)).send()
    stays.ask()
    assert [vtpm.uuid for vtpm in stays.there.pool.vtpms.values()] == [tpm.uuid]
    for step in ("there", "cancel", "ask", "abandon", "there"):
        STEPS[step](stays)
    assert [*stays.here.pool.vtpms] == [tpm.vtpm]
    assert stays.there.pool.vtpms == {}
    assert holds_old_tpm(stays.there)

    leaves = TwoPools(here=vm(tpm)).send()
    for step in ("ask", "there", "ask", "move", "report", "ask", "there", "ask"):
        STEPS[step](leaves)
    (vtpm,) = leaves.there.vm(VM_THERE).VTPMs
    assert leaves.there.pool.vtpms[vtpm].uuid == tpm.uuid
    assert leaves.here.pool.vtpms == {}
    assert holds_old_tpm(leaves.here)
    assert not holds_old_tpm(leaves.there)


def test_a_tpm_that_has_had_state_requires_it_in_the_destination_pool() -> None:
    ref, uuid = VtpmRef(derive_ref("tpm", "VTPM")), derive("tpm", "VTPM")
    pools = TwoPools(here=leaving(VtpmCreated(vtpm=ref, uuid=uuid, vm=VM, has_state=True))).send()
    pools.ask()
    assert [vtpm.has_state for vtpm in pools.there.pool.vtpms.values()] == [True]


def holds_old_tpm(example: Example) -> bool:
    """Whether a host has yet to remove what the VM's TPM held."""
    return VTPM_STATE in {stale.incarnation for stale in example.pool.stale_domains.values()}


@pytest.mark.parametrize("is_shared", [False, True])
def test_the_source_disk_is_deleted_unless_another_vm_has_it(is_shared: bool) -> None:
    other = vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(SECOND, vm=OTHER_VM)
    pools = TwoPools(here=resting(*other if is_shared else ())).send()
    for step in ("ask", "ask", "there", "ask", "ask"):
        STEPS[step](pools)
    assert VM not in pools.here.pool.vms
    operations = record(pools.here, "VDI", VDI)["current_operations"]
    assert [*operations.values()] == ([] if is_shared else ["destroy"])


@pytest.mark.parametrize("source", [leaving, resting])
def test_another_vm_cannot_start_with_a_sharable_disk_that_is_being_copied(
    source: Callable[..., Example],
) -> None:
    sharable = FieldSet(object_class="VDI", ref=VDI, field="sharable", value=True)
    other = sharable, vm_created(OTHER_VM, OTHER_VM_UUID), vbd_created(SECOND, vm=OTHER_VM)
    start = ("VM.start", OTHER_VM, False, False)
    assert source(*other).when_called(*start).refusal is None
    refusal = TwoPools(here=source(*other)).send().here.when_called(*start).refusal
    assert refusal is not None
    assert refusal.description[:2] == ["VDI_IN_USE", VDI]


def test_a_halted_vm_that_stays_leaves_no_disk_behind() -> None:
    """The host there may be copying still: what it writes is deleted after it has stopped."""
    pools = TwoPools(here=resting()).send()
    pools.ask()
    pools.cancel()
    pools.ask()
    assert pools.here.pool.tasks[task(1)].error_info[0] == "TASK_CANCELLED"
    pools.abandon()
    coming = pools.coming
    assert coming is not None
    assert coming.is_cancelling
    pools.host_there_works()
    assert VM_THERE not in pools.there.pool.vms


def test_a_shutdown_that_waits_for_a_vm_that_leaves_ends_with_it() -> None:
    pools = given_up()
    pools.here.when(request_for("VM.hard_shutdown", vm=VM)).then_apply()
    pools.ask()
    pools.host_there_works()
    pools.ask()
    assert pools.here.pool.operations.keys() - {task(1)} == {
        *record(pools.here, "VDI", VDI)["current_operations"]
    }


def test_the_ticket_is_not_shown_to_readers_of_the_log() -> None:
    pools = TwoPools().send()
    shown = "".join(repr(without_secrets(recorded.event)) for recorded in pools.here.log)
    assert TICKET["ticket"] not in shown
    pools.ask()
    assert TICKET["ticket"] not in "".join(repr(recorded) for recorded in pools.there.log)


def test_all_disks_need_an_sr_in_the_other_pool() -> None:
    leaving().when_called(*SEND[:4], {}, {}, {}, {}).then_refused("VDI_NOT_IN_MAP", VDI)


# --- every order of events

STEPS: Final = {
    "ask": lambda pools: pools.ask(),
    "ask in vain": lambda pools: pools.ask(is_answered=False),
    "there": lambda pools: pools.host_there_works(),
    "move": lambda pools: pools.guest_moves(),
    "fail": lambda pools: pools.hand_over_fails(),
    "report": lambda pools: pools.host_here_reports(),
    "drop": lambda pools: pools.copies_are_dropped(),
    "lose here": lambda pools: pools.lose_host_here(),
    "lose there": lambda pools: pools.lose_host_there(),
    "cancel": lambda pools: pools.cancel(),
    "abandon": lambda pools: pools.abandon(),
    "start": lambda pools: pools.start_again(),
}


@settings(max_examples=60)
@example(["ask", "there", "ask", "move", "report", "ask", "there", "ask"])
@example(["ask", "there", "ask", "fail", "abandon", "drop"])
@example(["ask", "there", "ask", "move", "report", "ask", "lose here", "start", "there"])
@example(["ask", "there", "ask", "move", "report", "ask", "lose there", "ask"])
@given(st.lists(st.sampled_from([*STEPS]), max_size=25))
def test_no_guest_runs_in_two_pools(steps: list[str]) -> None:
    one_pool_has_the_vm(TwoPools(), steps)


@settings(max_examples=60)
@example(["ask", "there", "ask", "ask in vain", "lose there"])
@example(["ask", "cancel", "ask", "abandon", "there"])
@given(st.lists(st.sampled_from([*STEPS]), max_size=25))
def test_no_halted_vm_is_in_two_pools(steps: list[str]) -> None:
    one_pool_has_the_vm(TwoPools(here=resting(), runs_here=False), steps)


def one_pool_has_the_vm(pools: TwoPools, steps: list[str]) -> None:
    pools.send()
    for step in steps:
        STEPS[step](pools)
        assert not (pools.runs_here and pools.is_running_remotely), step
    # Nothing is lost any more: the migration ends, and one pool has the VM.
    for _ in range(6):
        for step in ("ask", "there", "move", "report", "abandon", "drop"):
            STEPS[step](pools)
    assert pools.operation is None
    assert pools.coming is None
    assert (VM in pools.here.pool.vms) is not (VM_THERE in pools.there.pool.vms)


@pytest.mark.parametrize("version", ["", "2"], ids=["leader", "host"])
def test_a_vm_does_not_migrate_to_a_pool_with_release_0_2_0(version: str) -> None:
    ticket = {key: x for key, x in (TICKET | {"hardware-version": version}).items() if x}
    for source in (resting(), leaving()):
        refusal = source.when_called(*SEND[:2], ticket, *SEND[3:]).refusal
        assert "the destination pool runs vmpool 0.2.0" in str(refusal)


@pytest.mark.parametrize("has_schedule_there", [True, False])
def test_a_vm_that_arrives_without_its_backups_is_reported(*, has_schedule_there: bool) -> None:
    daily = BackupScheduleSet(name="", schedule=BackupSchedule(target="/backups", time="02:00"))
    pools = TwoPools(leaving(daily), receiving(daily) if has_schedule_there else receiving())
    pools.send().ask()
    run_until_stable(pools.there, decide_overdue_backups)
    names = [alert.name for alert in pools.there.pool.alerts.values()]
    assert ("VM_BACKUP_UNSCHEDULED" in names) is not has_schedule_there


@pytest.mark.parametrize(
    ("mac", "named"), [("02:00:00:00:00:01", "MAC address"), ("02:00:00:00:00:02", "192.0.2.7")]
)
def test_a_guest_does_not_arrive_with_the_address_of_a_running_one(mac: str, named: str) -> None:
    lan, twin = NetworkRef("OpaqueRef:lan"), VmRef("OpaqueRef:twin")
    keys = {"static-address": "192.0.2.7"}
    nic = replace(a_vif("0", "02:00:00:00:00:01"), VM=twin, network=lan)
    there = receiving(
        NetworkCreated(network=lan, uuid="lan", config=NetworkConfig(bridge="xapi0")),
        vm_created(twin, "twin", other_config=keys),
        new_vif("twin", nic),
    )
    there.and_given(vm_started(twin, nics=(nic.MAC,)))
    pools = TwoPools(there=there).send()
    assert pools.operation is not None
    request = build_request(pools.here.pool, pools.operation)
    assert request.sent is not None
    config = replace(request.sent.config, other_config=keys)
    sent = replace(request.sent, config=config, vifs=(replace(nic, MAC=mac),))
    assert named in pools.answer(replace(request, sent=sent)).error[-1]
