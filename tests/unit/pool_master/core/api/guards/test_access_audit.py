"""Access events name the VM of their object, and contain no text of a client."""

from pool_master.core.api.guards.access_audit import access_events, denial_of
from pool_master.core.log.access_events import AccessDenied, DataRead
from pool_master.core.log.backup_events import VmBackupsReported
from pool_master.core.schema.datamodel import Audit
from shared.xenapi.enums import BackupState
from shared.xenapi.refs import VbdRef, VmRef
from tests.support.facts import VM, VM_UUID, a_pool, vm_created
from tests.support.spec import given
from tests.support.storage import VDI, an_sr, vbd_created, vdi_created

OTHER_VM = VmRef("OpaqueRef:other-vm")


def test_files_from_a_backup_are_data_of_the_vm_that_was_backed_up() -> None:
    seen = VmBackupsReported(
        uuid=VM_UUID, backups={"2026-12-24T02-00-00Z": next(iter(BackupState))}
    )
    pool = given(*a_pool(1), vm_created(), seen).pool
    (backup,) = pool.tables["VM_backup"]
    events = access_events(pool, Audit.GUEST_DATA, method="http/backup_files", target=backup)
    assert events == [DataRead(method="http/backup_files", ref=backup, vm=VM)]


def test_a_shared_disk_is_recorded_for_each_of_its_vms() -> None:
    vms = (vm_created(), vm_created(OTHER_VM, "other-uuid"))
    drives = (vbd_created(), vbd_created(vbd=VbdRef("OpaqueRef:other-vbd"), vm=OTHER_VM))
    pool = given(*a_pool(1), *an_sr(1), *vms, vdi_created(), *drives).pool
    events = access_events(pool, Audit.GUEST_DATA, method="x", target=VDI)
    assert events == [DataRead(method="x", ref=VDI, vm=vm) for vm in (VM, OTHER_VM)]


def test_a_denial_retains_nothing_of_a_megabyte_that_names_no_object() -> None:
    error, text = ["RBAC_PERMISSION_DENIED"], "OpaqueRef:\n" + "x" * 2**20
    denial = denial_of(given(*a_pool(1)).pool, error, method="x", target=text, hides_objects=False)
    assert denial is not None
    assert denial[0] == AccessDenied(method="x", error=error[0])
    assert len(denial[1]) <= 64
