"""Permissions of the `replicator` role, with which another pool replicates VMs to this pool.

Every API method that is not in `ACCESS_CHECKS` is refused, including methods added later. The
account can access its own replicas and tasks, but not the snapshots that hold completed replicas.
It can also query VMs that this pool replicates to the account's pool, and request their hand-over.
Beyond that, it can only list the hosts, read their time and map networks. An attacker who controls
the other pool therefore cannot read, change, delete or start any other VM or disk here (I31).
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from pool_master.core.log.events import Actor
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import Role, VbdType
from shared.xenapi.errors import PermissionDenied
from shared.xenapi.refs import TaskRef, VbdRef, VdiRef, VifRef, VmRef, VtpmRef

IMPORT_DISK: Final = "http/put_import_raw_vdi"

# Returns whether the account with this name may access the object of a request.
AccessCheck = Callable[[Pool, Any, str], bool]


def _allow_all(_pool: Pool, _request: Any, _account: str) -> bool:
    return True


def _is_own_replica(pool: Pool, vm: str, account: str) -> bool:
    """Return whether `vm` refers to a replica of a VM of the pool named `account`.

    Snapshots of such a replica, which are its restore points, do not count.
    """
    found = pool.vms.get(VmRef(vm))
    return found is not None and not found.is_a_snapshot and source_of(found) == account


def _is_replicated_to(pool: Pool, vm: str, account: str) -> bool:
    """Return whether the VM belongs to this pool and is replicated to the account's pool."""
    found = pool.vms.get(VmRef(vm))
    if found is None or found.is_a_snapshot or source_of(found):
        return False
    return found.site_replication is not None and found.site_replication.pool == account


def source_of(vm: Vm) -> str:
    """Return the name of the source pool if the VM is another pool's replica, or else ""."""
    return vm.held_replica.source if vm.held_replica else ""


def _check_replica(pool: Pool, request: Any, account: str) -> bool:
    return _is_own_replica(pool, request.self, account)


def _check_vm(pool: Pool, request: Any, account: str) -> bool:
    return _is_own_replica(pool, request.self, account) or _is_replicated_to(
        pool, request.self, account
    )


def _check_vm_uuid(pool: Pool, request: Any, account: str) -> bool:
    vm = pool.uuids.get(("VM", request.uuid))
    return vm is None or _is_own_replica(pool, vm, account) or _is_replicated_to(pool, vm, account)


def _check_new_replica(pool: Pool, request: Any, account: str) -> bool:
    vm = pool.uuids.get(("VM", request.uuid))
    return request.source == account and (vm is None or _is_own_replica(pool, vm, account))


def _check_failback(pool: Pool, request: Any, account: str) -> bool:
    return request.site == account and _check_replica(pool, request, account)


def _check_new_device(pool: Pool, request: Any, account: str) -> bool:
    return _is_own_replica(pool, request.args.VM, account)


def _check_device(pool: Pool, request: Any, account: str) -> bool:
    """Return whether the VBD or VIF belongs to one of the account's replicas.

    An unknown reference passes, so that the caller gets the usual error for it.
    """
    ref = request.self
    device = pool.vbds.get(VbdRef(ref)) or pool.vifs.get(VifRef(ref))
    return device is None or _is_own_replica(pool, device.config.VM, account)


def _check_new_vtpm(pool: Pool, request: Any, account: str) -> bool:
    return _is_own_replica(pool, request.vM, account)


def _check_vtpm(pool: Pool, request: Any, account: str) -> bool:
    vtpm = pool.vtpms.get(VtpmRef(request.self))
    return vtpm is None or _is_own_replica(pool, vtpm.VM, account)


def _check_disk(pool: Pool, request: Any, account: str) -> bool:
    users = [vbd.config for vbd in vbds_of_vdi(pool, VdiRef(request.vdi))]
    return bool(users) and all(
        vbd.type is VbdType.DISK and _is_own_replica(pool, vbd.VM, account) for vbd in users
    )


def _check_own_task(pool: Pool, request: Any, account: str) -> bool:
    task = pool.tasks.get(TaskRef(getattr(request, "task", "") or request.self))
    return task is None or task.owner.name == account


ACCESS_CHECKS: Final[Mapping[str, AccessCheck]] = {
    "session.logout": _allow_all,
    # This pool's time, which is used for the timestamps of replicas.
    "host.get_all": _allow_all,
    "host.get_servertime": _allow_all,
    # The account's replicas, their progress, and which pool runs a VM.
    "VM.get_by_uuid": _check_vm_uuid,
    "VM.get_held_replica": _check_vm,
    "VM.get_power_state": _check_vm,
    "VM.get_site_replication": _check_vm,
    "VM.switch_over": _check_vm,
    # The settings, disks and devices of a replica.
    "VM.prepare_replica": _check_new_replica,
    "VM.set_replica_disks": _check_replica,
    "VM.complete_replica": _check_replica,
    "VM.replicate_to_pool": _check_failback,
    "VM.get_resume_points": _check_replica,
    "VM.set_resume_point": _check_replica,
    "VM.get_VBDs": _check_replica,
    "VBD.get_record": _check_device,
    "VBD.set_exclude_from_backups": _check_device,
    "VBD.set_mode": _check_device,
    "VBD.set_other_config": _check_device,
    "VBD.set_qos_algorithm_type": _check_device,
    "VBD.set_qos_algorithm_params": _check_device,
    "VM.get_VIFs": _check_replica,
    "VIF.get_record": _check_device,
    "VIF.create": _check_new_device,
    "VIF.destroy": _check_device,
    "network.get_counterpart": _allow_all,
    "network.get_default_security_groups": _allow_all,
    "security_group.get_missing": _allow_all,
    "VM.get_VTPMs": _check_replica,
    "VTPM.create": _check_new_vtpm,
    "VTPM.destroy": _check_vtpm,
    "VTPM.set_contents": _check_vtpm,
    "VDI.get_delta_format": _check_disk,
    IMPORT_DISK: _check_disk,
    # The account's own tasks, each of which tracks the import of a disk.
    "task.create": _allow_all,
    "task.get_record": _check_own_task,
    "task.cancel": _check_own_task,
    "task.destroy": _check_own_task,
    "task.set_error_info": _check_own_task,
    "task.set_status": _check_own_task,
}


def assert_replicator_access(pool: Pool, actor: Actor, permission: str, request: Any) -> None:
    """Check that a replicator account may access the object of a request. Other roles always pass.

    The caller must already have checked that the actor's role has the permission.

    Raises:
        PermissionDenied: the account may not access the object.
    """
    if actor.role == Role.REPLICATOR and not ACCESS_CHECKS[permission](pool, request, actor.name):
        text = f"{actor.name} can access only its own replicas, and only until they are complete"
        raise PermissionDenied(permission, text)
