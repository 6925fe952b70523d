"""The alert about an SR that was replaced by an older copy, and SR.accept_rollback (I62)."""

import shlex
from collections.abc import Iterator
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import generation_events as gev
from pool_master.core.log.context import Context
from pool_master.core.log.vtpm_events import VtpmRollbackAccepted
from pool_master.core.rules.alerts import active_alerts, resolve
from pool_master.core.rules.calls import call
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.hardware.vtpms import shares_vtpms
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.names import has_text, sr_name
from pool_master.core.rules.storage.disks import srs_of_vm, vms_of_vdi
from pool_master.core.rules.storage.generations import describe_loss, generation_of
from pool_master.core.schema.datamodel import command
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import Index, vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ActiveReplication, StoppedReplication
from pool_master.core.state.storage import Sr
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass, PowerState, Role
from shared.xenapi.errors import OperationNotAllowed, OtherOperationInProgress
from shared.xenapi.refs import VdiRef

NAMES_MAX: Final = 10
_ROLLED_BACK: Final = Index[Sr]("srs", lambda sr: sr.rollback is not None)


@call(command, role=Role.POOL_OPERATOR)
def accept_rollback(pool: Pool, sr: Sr) -> list[ev.Event]:
    """vmpool extension: continue with an SR that was replaced by an older copy of itself.

    `SR.data_loss` says which changes are lost. The VMs with disks in the SR must be halted. The
    pool then scans the SR, and verifies its disks as after a pool restore. Before this call, calls
    that use the SR's disks fail with SR_ROLLED_BACK
    (docs/how-to/storage.md#restore-an-sr-from-a-copy). A busy SR is OTHER_OPERATION_IN_PROGRESS,
    and a VM that is not halted is OPERATION_NOT_ALLOWED.
    """
    if sr.rollback is None:
        raise OperationNotAllowed(f"the SR {sr_name(pool, sr)} is not an older copy")
    if sr.current_operations:
        raise OtherOperationInProgress("SR", sr.ref, sr.current_operations)
    disks = [pool.vdis[VdiRef(ref)] for ref in pool.linked_refs("SR.VDIs", sr.ref)]
    if busy := next((x for x in disks if x.current_operations), None):
        raise OtherOperationInProgress("VDI", busy.ref, busy.current_operations)
    vms = [pool.vms[ref] for ref in sorted({x for y in disks for x in vms_of_vdi(pool, y.ref)})]
    if names := [vm.config.name_label for vm in vms if _is_active(pool, vm, sr)]:
        raise OperationNotAllowed(
            f"{join_truncated(sorted(names), NAMES_MAX)} would continue with older disks than their "
            "memory expects, which destroys file systems; stop these VMs, if necessary with "
            "`vmpool vm stop VM --force`"
        )
    accepted = gev.SrRollbackAccepted(sr=sr.ref)
    return [*_reset_replications(pool, sr, vms), *_accept_older_vtpms(pool, sr, vms), accepted]


def _accept_older_vtpms(pool: Pool, sr: Sr, vms: list[Vm]) -> list[ev.Event]:
    """Return the event that accepts the TPM state in the SR, and in a VTPM directory within it."""
    has_directory, own = shares_vtpms(pool) and sr.shared, {vm.ref for vm in vms}
    refs = tuple(
        x.ref
        for x in pool.vtpms.values()
        if (x.sr_uuid == sr.uuid if x.sr_uuid else has_directory or x.VM in own)
    )
    return [VtpmRollbackAccepted(vtpms=refs)] if refs else []


def _reset_replications(pool: Pool, sr: Sr, vms: list[Vm]) -> Iterator[ev.Event]:
    """Yield the events that end all trust in the replicas and bases among the SR's `vms`.

    The copy may have been made while a replica was being written, so each becomes an ordinary
    snapshot. The base of the next replica may have changed, on either side.
    """
    affected = {vm.ref for vm in vms}
    yield from (set_state(vm.ref, "replicates", "") for vm in vms if vm.replicates)
    for vm in vms_where(pool, _is_replicated):
        new = vm.replication
        if isinstance(new, ActiveReplication) and (vm.ref in affected or new.sr == sr.ref):
            new = new.rewound()
        if isinstance(new, ActiveReplication | StoppedReplication) and new.replica in affected:
            new = new.without_replica()
        if new != vm.replication:
            yield ev.VmReplicationAdvanced(vm=vm.ref, replication=new)


def _is_active(pool: Pool, vm: Vm, sr: Sr) -> bool:
    has_memory = vm.power_state is not PowerState.HALTED and not vm.is_a_snapshot
    is_active = has_memory or bool(vm.current_operations)
    return is_active and sr.ref in srs_of_vm(pool, vm.ref, with_media=False)


def _is_replicated(vm: Vm) -> bool:
    return vm.replication is not None


def data_loss(pool: Pool, sr: Sr) -> str:
    """Return a text on the changes that the SR has lost in a rollback, or "" if there is none."""
    if sr.rollback is None:
        return ""
    if sr.rollback.number > generation_of(pool, sr.uuid).number:
        return "The copy is more recent than the one that was accepted, and lacks no change."
    return describe_loss(pool, sr.uuid, sr.rollback.issued_at)


def decide_rollback_alerts(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that keep an alert active for each SR that is an older copy."""
    texts = {sr.uuid: _alert_text(pool, sr) for sr in _ROLLED_BACK.find(pool)}
    kind, cls = catalog.SR_OLDER_COPY, MessageClass.SR
    alerts = active_alerts(pool, kind)
    current = {x.obj_uuid: x for x in alerts if has_text(pool, x, texts.get(x.obj_uuid, ""))}
    raised = [
        new_alert_event(f"{context.command_id}/{uuid}", kind, text, cls=cls, obj_uuid=uuid)
        for uuid, text in texts.items()
        if uuid not in current
    ]
    return [*resolve(x for x in alerts if current.get(x.obj_uuid) != x), *raised]


def _alert_text(pool: Pool, sr: Sr) -> str:
    host, name = pool.hosts.get(sr.rollback.host) if sr.rollback else None, sr_name(pool, sr)
    return (
        f"{host.name_label if host else 'A host'} has found another copy in the place of the SR "
        f"{name}. {data_loss(pool, sr)} Its disks cannot be started, backed up or merged. Bring the "
        "current storage back, or correct that host's mount if no other host sees the copy. To "
        "continue with the copy, run "
        f"`vmpool sr accept-rollback {shlex.quote(name)}`."
    )
