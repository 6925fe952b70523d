"""Without a shared directory, TPM state is in a shared SR, and moves with the VM's disks."""

from typing import Any, Final

import pytest

from pool_master.core.devices.vtpm import decide_vtpm_written, vtpm_copy_action
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.vtpm_events import VtpmCreated, VtpmStateStranded
from pool_master.core.migration.disk_migration import (
    STORAGE_MIGRATION_CAPABILITY,
    Relocation,
    accept_migrate_send,
)
from pool_master.core.migration.stranded_vtpms import decide_vtpm_recovered, recoverable_vtpms
from pool_master.core.reconciler.commands import plan_commands, plan_stale_removals
from pool_master.core.rules.capacity.placement import agile_error
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.storage.disk_configs import vtpm_storage
from shared.protocol.messages import DomainState, StartDomain
from shared.protocol.vtpm import LOCAL_VTPM, VTPM_STATE, DiscardVtpm
from shared.xenapi.refs import HostRef, SrRef, VtpmRef, derive, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    task,
    vm_created,
    vm_started,
)
from tests.support.luns import ISCSI
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    SR_UUID,
    VDI,
    an_sr,
    disk_observation,
    host_succeeded,
    pbd_ref,
    vbd_created,
    vdi_created,
)

POOL: Final = a_pool(2, capabilities=(LOCAL_VTPM, STORAGE_MIGRATION_CAPABILITY))
VM_WITH_DISK: Final = (vdi_created(), vm_created(), vbd_created())
VTPM: Final = VtpmRef(derive_ref("tpm", "VTPM"))
NAS: Final = SrRef(derive_ref("nas", "SR"))
NAS_UUID: Final = derive(NAS, "SR")


def with_vtpm(*disk_hosts: int, sr_uuid: str = "", nas_hosts: tuple[int, ...] = (1, 2)) -> Example:
    """Return a halted VM with a VTPM and a disk in SR, in a pool that also has the shared SR NAS."""
    nas = an_sr(*nas_hosts, sr=NAS, shared=True, device_config={"location": "/srv/nas"})
    vtpm = VtpmCreated(vtpm=VTPM, uuid="tpm", vm=VM, sr_uuid=sr_uuid)
    return given(*POOL, *an_sr(*disk_hosts), *nas, *VM_WITH_DISK, vtpm)


def migrate_to_nas(example: Example, host: HostRef) -> Example:
    """Begin a live migration of the VM and its disk, and complete its first phase."""
    call: tuple[Any, ...] = ("VM.migrate_send", VM, {"host": host}, True, {VDI: NAS}, {}, {}, {})
    return example.and_given(vm_started()).when_called(*call).then_apply().when_done().then_apply()


def next_action(example: Example) -> Any:
    ((_, command),) = plan_commands(example.pool, [task(1)])
    return command.action


def discarded_copies(example: Example) -> list[tuple[HostRef, str]]:
    """Return the host and the SR's UUID of each pending removal of TPM state."""
    actions = [(host, command.action) for host, command in plan_stale_removals(example.pool)]
    discards = [(host, action) for host, action in actions if isinstance(action, DiscardVtpm)]
    assert all(action.is_copy for _, action in discards)
    return [(host, action.storage.sr_uuid if action.storage else "") for host, action in discards]


@pytest.mark.parametrize(
    ("sr_type", "config"),
    [
        ("nfs", {"server": "nas", "serverpath": "/vms"}),
        ("file", {"location": "/srv/vms"}),
        ("rbd", {"hosts": "10.0.0.1", "pool": "vms"}),
        ("lvmoiscsi", ISCSI),
    ],
)
def test_a_vm_with_a_vtpm_on_any_shared_sr_can_run_on_every_host(
    sr_type: str, config: dict[str, str]
) -> None:
    sr = an_sr(1, 2, type=sr_type, device_config=config)
    example = given(*POOL, *an_sr(1, 2, sr=NAS), *sr, *VM_WITH_DISK)
    example.when_called("VTPM.create", VM, False).then_apply()
    assert [vtpm.sr_uuid for vtpm in example.pool.vtpms.values()] == [SR_UUID]
    assert example.answer("VM.get_possible_hosts", VM) == [HOST, HOST_2]


def test_state_in_ceph_is_written_with_the_key_with_which_it_is_read() -> None:
    ceph = an_sr(1, shared=True, type="rbd", device_config={"hosts": "10.0.0.1", "pool": "vms"})
    vtpm = VtpmCreated(vtpm=VTPM, uuid="tpm", vm=VM, sr_uuid=SR_UUID)
    example = given(*POOL, *ceph, *VM_WITH_DISK, vtpm)
    example.when_called("VM.snapshot", VM, "snapshot", []).then_apply()
    action = next_action(example)
    host_succeeded(example, 1, disk_observation(action.specs[0].name)).then_apply()
    (snapshot,) = (vm for vm in example.pool.vms.values() if vm.is_a_snapshot)
    source, target = action.vtpm.source_storage, action.vtpm.target_storage
    assert source == vtpm_storage(example.pool, example.vm(), HOST)
    assert target == vtpm_storage(example.pool, snapshot, HOST)
    assert len({"", source.vtpm_key, target.vtpm_key}) == 3


def test_an_iso_library_never_holds_tpm_state() -> None:
    example = given(*POOL, *an_sr(1, 2, type="iso"), vm_created())
    example.when_called("VTPM.create", VM, False).then_apply()
    assert [vtpm.sr_uuid for vtpm in example.pool.vtpms.values()] == [""]


@pytest.mark.parametrize("host", [HOST, HOST_2])
@pytest.mark.parametrize(("disk_hosts", "old"), [((1,), ""), ((1, 2), SR_UUID)])
def test_tpm_state_moves_with_the_disk_of_a_running_vm(
    host: HostRef, disk_hosts: tuple[int, ...], old: str
) -> None:
    example = migrate_to_nas(with_vtpm(*disk_hosts, sr_uuid=old), host)
    assert next_action(example).vtpm_target.sr_uuid == NAS_UUID
    example.when_done().then_apply()
    assert next_action(example).vtpm_storage.sr_uuid == NAS_UUID
    assert (example.pool.vtpms[VTPM].sr_uuid, discarded_copies(example)) == (old, [])
    example.when_done(1, domain_observation()).then_apply()
    assert example.pool.vtpms[VTPM].sr_uuid == NAS_UUID
    assert discarded_copies(example) == [(HOST, old)]


def test_tpm_state_is_switched_with_the_disks_if_the_destination_dies() -> None:
    example = migrate_to_nas(with_vtpm(1), HOST_2).when_done().then_apply()
    example.when_lost(HOST_2).then_apply()
    assert example.pool.vtpms[VTPM].sr_uuid == NAS_UUID


def committed_local_migration() -> Example:
    """Return a live migration to the local SR of the second host, just after its commit point."""
    sr = SrRef(derive_ref("second", "SR"))
    example = with_vtpm(1).and_given(*an_sr(2, sr=sr), vm_started())
    call: tuple[Any, ...] = ("VM.migrate_send", VM, {"host": HOST_2}, True, {VDI: sr}, {}, {}, {})
    return example.when_called(*call).then_apply().when_done().then_apply().when_done().then_apply()


def test_local_tpm_state_waits_on_the_source_while_the_destination_is_dead() -> None:
    example = committed_local_migration().when_lost(HOST_2).then_apply()
    assert example.pool.vtpms[VTPM].stranded_on == HOST
    assert (recoverable_vtpms(example.pool), discarded_copies(example)) == ([], [])


def test_stranded_tpm_state_is_deleted_only_after_it_has_followed_the_disks() -> None:
    stopped = domain_observation(state=DomainState.SHUTOFF)
    example = committed_local_migration().when_done(1, stopped).then_apply()
    (stranded,) = recoverable_vtpms(example.pool)
    assert (stranded.host, discarded_copies(example)) == (HOST_2, [])
    example.and_given(*decide_vtpm_recovered(example.pool, stranded))
    assert (recoverable_vtpms(example.pool), discarded_copies(example)) == ([], [(HOST, "")])
    assert decide_vtpm_recovered(example.pool, stranded) == []


def test_stranded_tpm_state_is_kept_if_the_vm_has_returned_to_its_host() -> None:
    example = with_vtpm(1).and_given(VtpmStateStranded(vtpm=VTPM, host=HOST))
    example.and_given(*decide_vtpm_recovered(example.pool, *recoverable_vtpms(example.pool)))
    assert (recoverable_vtpms(example.pool), discarded_copies(example)) == ([], [])


def test_a_failed_move_keeps_the_tpm_state_and_deletes_the_copy_before_the_next() -> None:
    example = migrate_to_nas(with_vtpm(1), HOST_2)
    example.when_failed(1, "SR_FULL", observation=domain_observation()).then_apply()
    assert (example.pool.vtpms[VTPM].sr_uuid, discarded_copies(example)) == ("", [(HOST, NAS_UUID)])
    example.when_called("VDI.pool_migrate", VDI, NAS, {}).then_refused(
        "OPERATION_NOT_ALLOWED",
        "an earlier copy of the VM's TPM state has not been deleted yet; try again later",
    )
    # Without its SR, the command must not name the directory that has the valid state.
    example.and_given(sev.PbdDetached(pbd=pbd_ref(1, NAS)))
    assert discarded_copies(example) == [(HOST, NAS_UUID)]


def test_a_move_that_would_leave_the_tpm_state_behind_is_refused() -> None:
    example = with_vtpm(1, nas_hosts=(2,)).and_given(vm_started())
    call: tuple[Any, ...] = ("VM.migrate_send", VM, {"host": HOST_2}, True, {VDI: NAS}, {}, {}, {})
    refusal = example.when_called(*call).refusal
    assert refusal is not None
    assert "TPM state is stored only on one host" in refusal.parameters[2]


def test_tpm_state_moves_with_the_disk_of_a_halted_vm() -> None:
    example = with_vtpm(1).when_called("VDI.pool_migrate", VDI, NAS, {}).then_apply()
    copy = next_action(example).vtpm
    assert (copy.source_storage, copy.target_storage.sr_uuid) == (None, NAS_UUID)
    (disk,) = example.pool.in_flight(StorageOperationRecord)[task(1)].new_disks
    host_succeeded(example, 1, disk_observation(f"{disk.uuid}.qcow2")).then_apply()
    assert (example.pool.vtpms[VTPM].sr_uuid, discarded_copies(example)) == (NAS_UUID, [(HOST, "")])


def test_local_tpm_state_stays_while_a_disk_moves_to_another_sr_of_its_host() -> None:
    second = SrRef(derive_ref("second", "SR"))
    example = with_vtpm(1).and_given(*an_sr(1, sr=second, device_config={"location": "/srv/ssd"}))
    example.when_called("VDI.pool_migrate", VDI, second, {}).then_apply()
    assert next_action(example).vtpm is None
    (disk,) = example.pool.in_flight(StorageOperationRecord)[task(1)].new_disks
    host_succeeded(example, 1, disk_observation(f"{disk.uuid}.qcow2")).then_apply()
    assert (example.pool.vtpms[VTPM].sr_uuid, discarded_copies(example)) == ("", [])


def test_a_vm_is_not_agile_if_a_host_lacks_the_sr_of_its_tpm() -> None:
    example = with_vtpm(1, 2, sr_uuid=NAS_UUID, nas_hosts=(1,))
    error = agile_error(example.pool, example.vm())
    assert error is not None
    assert (error.code, *error.parameters) == ("HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED", NAS)


def test_an_sr_with_the_tpm_state_of_disks_elsewhere_is_neither_unplugged_nor_forgotten() -> None:
    example = with_vtpm(1, 2, sr_uuid=NAS_UUID).and_given(vm_started())
    refusals = [example.when_called("PBD.unplug", pbd_ref(1, NAS)).refusal]
    example.and_given(ev.VmHalted(vm=VM, reason="test"))
    example.and_given(*(sev.PbdDetached(pbd=pbd_ref(number, NAS)) for number in (1, 2)))
    refusals.append(example.when_called("SR.forget", NAS).refusal)
    assert all(x is not None and "holds the TPM state" in x.parameters[0] for x in refusals)


def test_tpm_state_is_forgotten_with_the_disks_of_its_vm() -> None:
    example = with_vtpm(1, 2, sr_uuid=SR_UUID)
    example.and_given(*(sev.PbdDetached(pbd=pbd_ref(number)) for number in (1, 2)))
    example.when_called("SR.forget", SR).then_apply()
    assert example.answer("VM.get_possible_hosts", VM) == []


@pytest.mark.parametrize("history", ["new", "started", "restored"])
def test_a_start_requires_the_state_that_the_tpm_has_had(history: str) -> None:
    example = with_vtpm(1)
    if history == "started":
        example.and_given(vm_started(), ev.VmHalted(vm=VM, reason="test"))
    elif history == "restored":
        example.and_given(*decide_vtpm_written(example.pool, VTPM, example.next_context("set")))
    example.when_called("VM.start", VM, False, False).then_apply()
    ((_, start),) = plan_commands(example.pool, example.vm().current_operations)
    assert isinstance(start.action, StartDomain)
    assert start.action.config.has_vtpm_state == (history != "new")


def migrate_to_local_sr(example: Example) -> int:
    """Migrate the VM to local storage of HOST_2 until the commit, and return the task's number.

    The snapshots stay, as in a migration to the VM's replica.
    """
    local = SrRef(derive_ref("local", "SR"))
    example.and_given(*an_sr(2, sr=local, device_config={"location": "/srv/local"}))
    request = Relocation(VM, {"host": HOST_2}, {VDI: local}, {}, {}, moves_snapshots=False)
    example.record(accept_migrate_send(example.pool, example.next_context("migration"), request))
    (number,) = (x for x in range(1, 9) if task(x) in example.pool.operations)
    example.when_done(number).then_apply().when_done(number).then_apply()
    return number


@pytest.mark.parametrize("has_arrived", [True, False])
def test_local_state_stays_on_the_source_until_the_guest_has_arrived(has_arrived: bool) -> None:
    example = with_vtpm(1).and_given(vm_started())
    number = migrate_to_local_sr(example)
    assert discarded_copies(example) == []
    example.when_done(number, domain_observation() if has_arrived else None).then_apply()
    assert discarded_copies(example) == [(HOST if has_arrived else HOST_2, "")]


def test_a_revert_on_the_former_host_restores_the_local_state_there() -> None:
    example = with_vtpm(1).and_given(vm_started(), ev.VmHalted(vm=VM, reason="test"))
    example.when_called("VM.snapshot", VM, "snapshot", []).then_apply()
    host_succeeded(example, 1, disk_observation(next_action(example).specs[0].name)).then_apply()
    (snapshot,) = (vm.ref for vm in example.pool.vms.values() if vm.is_a_snapshot)
    number = migrate_to_local_sr(example.and_given(vm_started()))
    example.when_done(number, domain_observation()).then_apply()
    example.and_given(ev.VmHalted(vm=VM, reason="test"))
    example.when_called("VM.revert", snapshot).then_refused(
        "OPERATION_NOT_ALLOWED",
        "an earlier copy of the VM's TPM state has not been deleted yet; try again later",
    )
    example.and_given(ev.StaleDomainRemoved(host=HOST, vm_uuid=VM_UUID, incarnation=VTPM_STATE))
    example.when_called("VM.revert", snapshot).then_apply()
    ((host, command),) = plan_commands(example.pool, list(example.vm().current_operations))
    action: Any = command.action
    assert (host, action.vtpm.target, action.vtpm.has_state) == (HOST, VM_UUID, True)


def test_a_revert_to_a_checkpoint_restores_the_state_for_a_start_without_its_memory() -> None:
    example = with_vtpm(1)
    example.when_called("VM.snapshot", VM, "snapshot", []).then_apply()
    host_succeeded(example, 1, disk_observation(next_action(example).specs[0].name)).then_apply()
    (snapshot,) = (vm for vm in example.pool.vms.values() if vm.is_a_snapshot)
    example.when_called("VM.revert", snapshot.ref).then_apply()
    example.and_given(ev.VmMemoryImageSet(vm=snapshot.ref, vdi=VDI))
    (revert,) = example.pool.in_flight(StorageOperationRecord).values()
    copy = vtpm_copy_action(example.pool, revert)
    assert copy is not None
    assert (copy.source, copy.target) == (snapshot.uuid, VM_UUID)
