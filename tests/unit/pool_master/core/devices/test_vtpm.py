"""VTPMs: one per VM, on capable hosts only, with state that shares the VM's lifetime."""

from typing import Any, Final

import pytest

from host_agent.core.domains.xml import DomainEmulation, domain_xml
from pool_master.core.devices.vtpm import VtpmGetContents, VtpmSetContents, vtpm_host_and_vm
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.reconciler.commands import plan_all_commands
from shared.protocol.messages import (
    VTPM_STATE,
    CommitMigration,
    DiscardVtpm,
    DomainConfig,
    StartDomain,
)
from shared.protocol.storage import StorageConfig
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import OtherOperationInProgress, VmBadPowerState
from shared.xenapi.refs import VtpmRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    live_host,
    operation_accepted,
    running,
    task,
    vm_created,
)
from tests.support.luns import ISCSI
from tests.support.spec import Example, given, request_for
from tests.support.storage import SR, SR_UUID, an_sr, pbd_ref, record, vbd_created, vdi_created

CAPABLE: Final[dict[str, Any]] = {"capabilities": ("vtpm",)}
VTPM: Final = VtpmRef(derive_ref("c1", "VTPM"))
SAN: Final = StorageConfig(sr_uuid=SR_UUID, type="lvmoiscsi", shared=True, device_config=ISCSI)


def with_vtpm(*facts: ev.Event) -> Example:
    """A halted VM with a VTPM in a pool of two hosts that can have it; then these facts."""
    example = given(*a_pool(2, **CAPABLE), vm_created())
    example.when_called("VTPM.create", VM, False).then_apply()
    return example.and_given(*facts)


def orders(example: Example) -> list[tuple[str, object]]:
    return [(host, command.action) for host, command in plan_all_commands(example.pool)]


def test_a_vtpm_is_the_vms_and_its_next_domain_has_it() -> None:
    example = with_vtpm()
    assert record(example, "VM", VM)["VTPMs"] == [VTPM]
    vtpm = record(example, "VTPM", VTPM)
    assert (vtpm["VM"], vtpm["is_unique"], vtpm["is_protected"]) == (VM, False, False)
    assert (vtpm["persistence_backend"], vtpm["allowed_operations"]) == ("xapi", ["destroy"])
    example.when_called("VM.start", VM, False, False).then_apply()
    ((_, action),) = orders(example)
    assert isinstance(action, StartDomain)
    assert action.config.has_vtpm
    assert record(example, "VTPM", VTPM)["allowed_operations"] == []


def test_a_vm_has_one_vtpm_at_most() -> None:
    example = with_vtpm()
    outcome = example.when_called("VTPM.create", VM, True)
    outcome.then_refused("VTPM_MAX_AMOUNT_REACHED", "1")
    assert "create_vtpm" not in record(example, "VM", VM)["allowed_operations"]


def test_a_vtpm_comes_and_goes_only_while_its_vm_is_halted() -> None:
    runs = given(*a_pool(1, **CAPABLE), *running())
    bad = ("VM_BAD_POWER_STATE", VM, "halted", "running")
    runs.when_called("VTPM.create", VM, False).then_refused(*bad)
    example = with_vtpm(*running()[1:])
    example.when_called("VTPM.destroy", VTPM).then_refused(*bad)
    busy = with_vtpm(operation_accepted(VmOperation.START))
    busy.when_called("VTPM.destroy", VTPM).then_refused(
        "OTHER_OPERATION_IN_PROGRESS", "VM", VM, "start", task(1)
    )


def test_vtpm_state_is_always_readable_and_writable_only_while_halted() -> None:
    reads, writes = VtpmGetContents(self=VTPM), VtpmSetContents(self=VTPM, contents="")
    halted, runs = with_vtpm().pool, with_vtpm(*running()[1:]).pool
    for pool, request in ((halted, reads), (halted, writes), (runs, reads)):
        host, vm = vtpm_host_and_vm(pool, request)
        assert (host.ref, vm.ref) == (HOST, VM)
    with pytest.raises(VmBadPowerState):
        vtpm_host_and_vm(runs, writes)
    with pytest.raises(OtherOperationInProgress):
        vtpm_host_and_vm(with_vtpm(operation_accepted(VmOperation.START)).pool, writes)


def test_a_vtpm_requires_a_host_that_supports_it() -> None:
    example = given(*a_pool(2), vm_created())
    example.when_called("VTPM.create", VM, False).then_refused(
        "FEATURE_RESTRICTED", "restrict_vtpm"
    )


def test_a_vm_with_a_vtpm_starts_only_where_it_can_have_it() -> None:
    example = given(*a_pool(1, **CAPABLE), *live_host(2), vm_created())
    example.when_called("VTPM.create", VM, False).then_apply()
    assert example.answer("VM.get_possible_hosts", VM) == [HOST]
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_refused(
        *("VM_INCOMPATIBLE_WITH_THIS_HOST", VM, HOST_2, "the host does not support VTPMs")
    )


def test_a_running_guest_with_a_vtpm_migrates() -> None:
    example = with_vtpm(*running()[1:])
    assert "pool_migrate" in record(example, "VM", VM)["allowed_operations"]
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_apply()


def test_a_vm_with_local_vtpm_state_needs_a_local_disk() -> None:
    """Else it could start where its TPM is not, with an empty one."""
    local: dict[str, Any] = {"capabilities": ("local-vtpm",)}
    facts = (*an_sr(1, 2), vdi_created(), vm_created(), vbd_created())
    shared = given(*a_pool(2, **local), vm_created())
    shared.when_called("VTPM.create", VM, False).then_apply()
    shared.and_given(*an_sr(1, 2), vdi_created(), vbd_created())
    refusal = shared.when_called("VM.start", VM, False, False).refusal
    assert refusal is not None
    assert refusal.code == "VM_INCOMPATIBLE_WITH_THIS_HOST"
    assert "TPM state is stored only on one host" in refusal.parameters[2]

    own = given(*a_pool(2, **local), *an_sr(2, shared=False), *facts[-3:])
    own.when_called("VTPM.create", VM, False).then_apply()
    assert own.answer("VM.get_possible_hosts", VM) == [HOST_2]
    assert vtpm_host_and_vm(own.pool, VtpmGetContents(self=VTPM))[0].ref == HOST_2
    own.when_called("VTPM.destroy", VTPM).then_apply()
    assert [host for host, _ in orders(own)] == [HOST_2]


@pytest.mark.parametrize(("method", "of"), [("VTPM.destroy", VTPM), ("VM.destroy", VM)])
def test_vtpm_state_is_deleted_once_by_one_host(method: str, of: Any) -> None:
    example = with_vtpm()
    example.when_called(method, of).then_apply()
    assert example.pool.vtpms == {}
    ((host, action),) = orders(example)
    assert isinstance(action, DiscardVtpm)
    if method == "VTPM.destroy":
        # Not before the old state is gone may there be a new one in its place.
        example.when_called("VTPM.create", VM, False).then_refused(
            "OPERATION_NOT_ALLOWED",
            "the state of the VM's previous VTPM has not been deleted yet; try again later",
        )
    example = _dropped(example, host)
    assert orders(example) == []
    if method == "VTPM.destroy":
        example.when_called("VTPM.create", VM, False).then_apply()


def _dropped(example: Example, host: Any) -> Example:
    gone = ev.StaleDomainRemoved(host=host, vm_uuid=VM_UUID, incarnation=VTPM_STATE)
    return example.and_given(gone)


def test_a_clone_has_no_vtpm_of_its_own() -> None:
    example = with_vtpm()
    example.when_called("VM.clone", VM, "clone").then_apply()
    (clone,) = [vm for vm in example.guests.values() if vm.ref != VM]
    assert clone.VTPMs == ()


def test_a_snapshot_shows_its_vms_vtpm_to_backups_and_leaves_it_alone() -> None:
    example = with_vtpm()
    example.when_called("VM.snapshot", VM, "kept", []).then_apply()
    (snapshot,) = [vm.ref for vm in example.pool.vms.values() if vm.is_a_snapshot]
    assert record(example, "VM", snapshot)["VTPMs"] == [VTPM]
    begun = example.pool.sequence
    example.when_called("VTPM.destroy", VTPM).then_apply()
    assert record(example, "VM", snapshot)["VTPMs"] == []
    assert example.pool.stamps[snapshot].changed > begun, "event.from sends it again"

    example = with_vtpm()
    example.when_called("VM.snapshot", VM, "kept", []).then_apply()
    example.when_called("VM.destroy", snapshot).then_apply()
    assert record(example, "VM", VM)["VTPMs"] == [VTPM]


def test_a_domain_has_a_tpm_that_outlives_its_definition() -> None:
    config = DomainConfig(
        vm_uuid=VM_UUID,
        name_label="",
        incarnation=1,
        memory_static_max=1,
        memory_target=1,
        vcpus_max=1,
        vcpus_at_startup=1,
        has_vtpm=True,
    )
    xml = domain_xml(config, DomainEmulation(driver="qemu"))
    assert '<tpm model="tpm-crb">' in xml
    assert 'type="emulator" version="2.0" persistent_state="yes"' in xml
    assert "<tpm" not in domain_xml(config, DomainEmulation(driver="test"))


def with_vtpm_on_a_san(*disks: ev.Event, capability: str = "local-vtpm") -> Example:
    """Return a pool of three hosts, of which two have plugged a SAN, and a VM with a VTPM."""
    san = an_sr(1, 2, type="lvmoiscsi", device_config=ISCSI)
    example = given(*a_pool(3, capabilities=(capability,)), *san, vm_created(), *disks)
    return example.when_called("VTPM.create", VM, False).then_apply()


def test_a_vtpm_on_a_san_is_available_on_the_hosts_that_have_plugged_it() -> None:
    example = with_vtpm_on_a_san()
    assert example.answer("VM.get_possible_hosts", VM) == [HOST, HOST_2]
    example.and_given(sev.PbdDetached(pbd=pbd_ref(1)))
    assert vtpm_host_and_vm(example.pool, VtpmGetContents(self=VTPM))[0].ref == HOST_2
    example.when_called("VM.start", VM, False, False).then_apply()
    ((host, action),) = orders(example)
    assert isinstance(action, StartDomain)
    assert (host, action.config.vtpm_storage) == (HOST_2, SAN)


def test_a_shared_directory_is_preferred_to_a_san() -> None:
    assert with_vtpm_on_a_san(capability="vtpm").pool.vtpms[VTPM].sr_uuid == ""


def test_the_destination_of_a_migration_learns_the_sr_of_the_vtpm() -> None:
    example = with_vtpm_on_a_san().and_given(*running()[1:])
    example.when(request_for("VM.pool_migrate", vm=VM, host=HOST_2)).then_apply()
    example.when_done(2).then_apply()
    assert orders(example) == [(HOST_2, CommitMigration(vtpm_storage=SAN))]


def test_the_volume_of_a_destroyed_vtpm_is_deleted() -> None:
    example = with_vtpm_on_a_san().when_called("VTPM.destroy", VTPM).then_apply()
    assert orders(example) == [(HOST, DiscardVtpm(storage=SAN))]


def test_an_sr_with_a_vtpm_is_not_empty() -> None:
    example = with_vtpm_on_a_san()
    example.and_given(*(sev.PbdDetached(pbd=pbd_ref(number)) for number in (1, 2)))
    example.when_called("SR.destroy", SR).then_refused("SR_NOT_EMPTY")
