"""Keeps a restored pool from starting a VM that has left for another pool.

Before a VM leaves, the leader stores a mark in one of the pool's SRs, and removes it if the VM
stays. The scans after a restore find the mark, and block the VM. Its disks are usually gone, but
not if their deletion has failed, or if it has none of its own.

See docs/design/migration.md#between-pools.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.calls import call
from pool_master.core.rules.image_candidates import scan_hosts
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import command
from pool_master.core.state.derived import vms_where
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.storage.disk_configs import storage_without_login
from shared.protocol.sr_generations import GENERATIONS_CAPABILITY
from shared.protocol.sr_marks import MarkKind
from shared.protocol.storage import StorageConfig
from shared.xenapi.enums import Role, VmOperation
from shared.xenapi.refs import VmRef

# Key of stored data: do not reword.
_CODE: Final = "DEPARTED:"
_BLOCKED: Final = (
    VmOperation.START,
    VmOperation.START_ON,
    VmOperation.RESUME,
    VmOperation.RESUME_ON,
)


def mark_locations(pool: Pool, vm: VmRef) -> Iterator[tuple[Host, StorageConfig]]:
    """Yield the SRs that can hold a VM's mark, each with a host. The VM's own SRs come first."""
    own = srs_of_vm(pool, vm, with_media=False)
    for sr in sorted(pool.srs.values(), key=lambda x: (x.ref not in own, not x.shared)):
        if type_of(sr).has_isos or sr.rollback is not None:
            continue
        hosts = (pool.hosts[ref] for ref in scan_hosts(pool, sr))
        host = next((x for x in hosts if GENERATIONS_CAPABILITY in x.capabilities), None)
        if host is not None and (storage := storage_without_login(pool, sr.ref, host.ref)):
            yield host, storage


def block_departed_vms(pool: Pool, marks: Iterable[str]) -> list[ev.Event]:
    """Return the events that block the VMs whose departure is among an SR's marks."""
    subjects = (x.split(".")[1] for x in marks if x.startswith(f"{MarkKind.DEPARTURE}."))
    vms = (pool.vms.get(VmRef(f"OpaqueRef:{subject}")) for subject in subjects)
    return [_block(vm) for vm in vms if vm is not None and not _is_blocked(vm)]


def _block(vm: Vm) -> ev.Event:
    reason = f"{_CODE} it may run in another pool; see `vmpool pool restore-report`"
    return _set_blocked(vm, {**dict.fromkeys(_BLOCKED, reason), **vm.config.blocked_operations})


@call(command, role=Role.POOL_OPERATOR)
def cancel_departure(vm: Vm) -> list[ev.Event]:
    """vmpool extension: unblock a VM that may have migrated to another pool before a pool restore.

    The caller confirms that no other pool runs the VM. The call removes the entries of
    `blocked_operations` that the VM has got for that reason.
    """
    blocked = {k: x for k, x in vm.config.blocked_operations.items() if not x.startswith(_CODE)}
    return [_set_blocked(vm, blocked)] if _is_blocked(vm) else []


def _set_blocked(vm: Vm, blocked: dict[VmOperation, str]) -> ev.Event:
    return ev.FieldSet(object_class="VM", ref=vm.ref, field="blocked_operations", value=blocked)


def _is_blocked(vm: Vm) -> bool:
    return any(x.startswith(_CODE) for x in vm.config.blocked_operations.values())


def departed_vms(pool: Pool) -> Iterator[tuple[Vm, str]]:
    """Yield each blocked VM with the text that asks a person to decide."""
    for vm in vms_where(pool, _is_blocked):
        text = (
            f"The VM '{vm.config.name_label}' began to migrate to another pool after the pool "
            f"backup, so it does not start. If that pool has it, run `vmpool vm destroy {vm.uuid}`. "
            f"Otherwise run `vmpool vm-cancel-departure uuid={vm.uuid}`."
        )
        yield vm, text
