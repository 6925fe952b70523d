"""The alert about a VM that has lost a disk, and the API method that accepts the loss."""

from pool_master.core.devices import vbd
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import VmDiskLossEnded
from pool_master.core.rules.calls import call
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.standing_alerts import VmProblem, reconcile_alerts
from pool_master.core.rules.storage.deletion_protection import vm_protection_error
from pool_master.core.rules.storage.lost_disks import describe_disk_loss, lost_disks_map
from pool_master.core.schema.datamodel import command
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import NULL_VBD


@call(command, role=Role.VM_ADMIN, waits=True)
def accept_disk_loss(
    pool: Pool, context: Context, self: Vm, userdevices: tuple[str, ...]
) -> list[ev.Event]:
    """vmpool extension: let a VM continue without some of its `lost_disks`, given by their keys.

    The disks' VBDs are destroyed, if they remain. Once no disk is lost, the VM can start, its
    replication continues, and the backups with those disks expire as usual. The call is refused for
    a VM with deletion protection. A disk that vanishes with its SR or host stays in `lost_disks`,
    even after SR.forget. The VM cannot be started, cloned or exported until the disk is attached
    again or its loss is accepted. Destroying the disk or its VBD also accepts the loss.
    """
    for device in userdevices:
        if device not in lost_disks_map(self):
            raise InvalidValue("userdevices", device)
    if not (accepted := [x for x in self.lost_disks if x.userdevice in userdevices]):
        return []
    if error := vm_protection_error(self):
        raise error
    vbds = (pool.vbds[x.vbd] for x in accepted if x.vbd != NULL_VBD)
    destroyed = [event for each in vbds for event in vbd.destroy(pool, context, each)]
    return [*destroyed, VmDiskLossEnded(vm=self.ref, userdevices=tuple(dict.fromkeys(userdevices)))]


def decide_disk_loss_alerts(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that keep an alert active for each VM or template with a lost disk."""
    problems = (VmProblem(x, "", _describe) for x in vms_where(pool, _has_loss))
    summary = "These VMs have lost a disk too, which `vmpool vm show VM` names"
    return reconcile_alerts(pool, context, catalog.VM_DISK_LOST, problems, summary=summary)


def _describe(vm: Vm, _about: str) -> str:
    return f"{describe_disk_loss(vm)}."


def _has_loss(vm: Vm) -> bool:
    return bool(vm.lost_disks) and not (vm.is_a_snapshot or is_test_vm(vm))
