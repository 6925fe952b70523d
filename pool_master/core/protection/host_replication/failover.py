"""Failover to a replica on another host: VM.add_replica, VM.fail_over and automatic failover.

A VM on local storage cannot restart elsewhere when its host fails, unless another host has a
replica of its disks. A replica is a snapshot of the VM whose disks are in another host's SR.

A failover exchanges the contents of the VM's disks with those of the replica's disks. The VM keeps
its UUID, VDIs and VIFs. The replica becomes a snapshot that holds the VM's previous, newer data.
Replication then reverses its direction, which prepares the failback. vtpms.py exchanges TPM state.

Safety:

- A replica is recorded only after all its disks are complete. Automatic failover requires that all
  hosts with the VM's disks have been declared dead (I25).
- A replica has the time of the snapshot from which it was copied, so the reported data loss is an
  upper bound (I26).
- The VM's previous data is deleted only by a user or after a configured retention period (I27).
"""

import math
import shlex
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import count
from typing import Any

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import SLOWED_CLOCK_RATE, Context
from pool_master.core.protection.host_replication.vtpms import exchange_vtpms
from pool_master.core.rules.access.managed_copies import assert_disk_writable
from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.calls import call
from pool_master.core.rules.copying.derivation import renew_generation_id
from pool_master.core.rules.hardware.vtpms import has_local_vtpm
from pool_master.core.rules.lookup import vdi_of
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.replica_queries import (
    hosts_for_replica,
    is_replica,
    is_stopped_replica,
    is_unchanged,
    other_vms_with_disk,
    replicas_of,
    shared_disk_error,
)
from pool_master.core.rules.storage.deletion_protection import vbd_protection_error
from pool_master.core.rules.storage.disks import (
    assert_verified,
    disks_of,
    has_no_disk,
    hosts_with_access,
    inaccessible_media,
    users_of,
    vbds_of_vdi,
    vbds_of_vm,
    vdi_in,
    vms_of_vdi,
)
from pool_master.core.rules.storage.lost_disks import lost_disks_map
from pool_master.core.schema.datamodel import command
from pool_master.core.state.alert import AlertRaised, new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
    ConfiguredReplication,
    PendingDeletion,
    StoppedReplication,
)
from pool_master.core.state.storage import Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.vdi import created_vdi, guard_vdi
from pool_master.core.vm.cloning import copy_vbds, new_vbd
from pool_master.core.vm.creation import created_vm, new_vm
from pool_master.core.vm.snapshots import copy_vifs_with_macs, decide_snapshot
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.limits.ranges import MAX_LOSS_RANGE
from shared.protocol.codec import datetime_to_us
from shared.schedules.time_zones import format_time
from shared.settings.definitions import LOST_DISK_RETENTION
from shared.xenapi.enums import MessageClass, PowerState, Role, VbdType, VdiOperation, VmOperation
from shared.xenapi.errors import (
    NoHostsAvailable,
    OperationNotAllowed,
    OtherOperationInProgress,
    VdiInUse,
    VmBadPowerState,
    XenApiError,
)
from shared.xenapi.refs import (
    NULL_VDI,
    HostRef,
    PbdRef,
    SrRef,
    VdiRef,
)


@call(command, role=Role.VM_ADMIN, result=created_vm)
def add_replica(
    pool: Pool, context: Context, snapshot: Vm, new_name: str, disks: dict[VdiRef, VdiRef]
) -> list[ev.Event]:
    """vmpool extension: register copies of a snapshot's disks as a replica of its VM.

    `disks` maps each disk of the snapshot to its copy. The replica is a snapshot of the same VM,
    with the same time. VM.fail_over switches the VM to it. The result's field `replicates` is the
    UUID of the copied snapshot. The call fails with OPERATION_NOT_ALLOWED if `snapshot` is not a VM
    snapshot, if a disk has no copy or a copy of a different size, or if the VM's TPM state is
    stored on its host. It fails with VDI_IN_USE if a copy is attached to a VM.
    """
    if created_vm(context) in pool.vms:
        return []
    if snapshot.snapshot_of not in pool.vms:
        raise OperationNotAllowed("only a snapshot of an existing VM can be replicated")
    if has_local_vtpm(pool, pool.vms[snapshot.snapshot_of]):
        raise OperationNotAllowed(
            "the VM's TPM state is stored only on its host; use VM.replicate, which copies it"
        )
    if error := shared_disk_error(pool, pool.vms[snapshot.snapshot_of]):
        raise error
    for copy in disks.values():  # A failover writes to them.
        assert_disk_writable(pool, context.actor, vdi_of(pool, copy), context.label)
    # A date in the future would make this replica outrank all later ones.
    moment = min(snapshot.snapshot_time, context.now)
    return create_replica(pool, context, snapshot, disks, new_name=new_name, snapshot_time=moment)


def create_replica(
    pool: Pool,
    context: Context,
    snapshot: Vm,
    disks: dict[VdiRef, VdiRef],
    *,
    new_name: str,
    snapshot_time: datetime,
) -> list[ev.Event]:
    """Return the events that record a complete replica of `snapshot`, dated `snapshot_time`.

    `disks` maps each disk of the snapshot to its copy.

    The replica is a new snapshot of the same VM. CDs to which its hosts have no access are left
    out.

    Raises:
        OperationNotAllowed: a copy is missing or has the wrong size.
        VdiInUse: a copy is attached to a VM.
    """
    new = created_vm(context)
    copied: list[ev.Event] = []
    for vbd in disks_of(pool, snapshot):
        if vbd.config.VDI not in disks:
            raise OperationNotAllowed(f"disk {vbd.config.VDI} has no replica")
        copied.append(_record_content(pool, vdi_in(pool, vbd), vdi_of(pool, disks[vbd.config.VDI])))
    config = with_changes(snapshot.config, name_label=new_name)
    created = with_changes(
        new_vm(context.command_id, config, snapshot_of=snapshot.snapshot_of),
        snapshot_time_us=datetime_to_us(snapshot_time),
        quiescence=snapshot.snapshot_quiescence,
        replicates=snapshot.uuid,
    )
    vifs = copy_vifs_with_macs(pool, snapshot.ref, new, context.command_id)
    vbds = copy_vbds(pool, snapshot.ref, new, disks, context.command_id)
    return [*copied, created, *vifs, *_eject_inaccessible_media(pool, snapshot, vbds, disks)]


def _eject_inaccessible_media(
    pool: Pool, snapshot: Vm, vbds: list[sev.VbdCreated], disks: dict[VdiRef, VdiRef]
) -> list[sev.VbdCreated]:
    """Return the replica's VBDs without the CDs to which the replica's hosts have no access.

    Such a CD would tie the replica to other hosts.
    """
    srs = [pool.vdis[copy].config.SR for copy in disks.values()]
    to_eject = {
        vbd.config.userdevice
        for vbd in inaccessible_media(pool, snapshot.ref, hosts_with_access(pool, srs))
    }
    return [
        with_changes(vbd, config=with_changes(vbd.config, VDI=NULL_VDI, empty=True))
        if vbd.config.userdevice in to_eject
        else vbd
        for vbd in vbds
    ]


def _record_content(pool: Pool, vdi: Vdi, copy: Vdi) -> sev.VdiMeasured:
    """Validate `copy`, and return the event that records it as equal to `vdi`.

    Later incremental transfers rely on this record.

    Raises:
        XenApiError: `copy` is busy, is attached to a VM, or has a different size.
    """
    guard_vdi(pool, copy, VdiOperation.SNAPSHOT)
    if vbds_of_vdi(pool, copy.ref):
        raise VdiInUse(copy.ref, VdiOperation.SNAPSHOT)
    if copy.config.virtual_size != vdi.config.virtual_size:
        raise OperationNotAllowed(f"disk {copy.ref} does not have the same size as {vdi.ref}")
    size, used = copy.config.virtual_size, copy.physical_utilisation
    return sev.VdiMeasured(
        vdi=copy.ref, virtual_size=size, physical_utilisation=used, content=vdi.uuid
    )


@call(command, role=Role.VM_ADMIN, waits=True)
def fail_over(pool: Pool, context: Context, self: Vm) -> list[ev.Event]:
    """vmpool extension: fail a halted VM over to this replica.

    The VM keeps its UUID, VDIs and VIFs, and its disks get the replica's contents. The replica
    becomes a snapshot with the previous contents of the VM's disks, which may be inaccessible. A
    disk that another VM has too keeps its contents. The VM keeps that disk if the replica's hosts can
    access it, and otherwise gets the replica's disk instead. If the snapshot receives a disk of a VM
    with deletion protection, it gets that protection too.
    TPM state that is stored on the VM's host is exchanged like the disks.

    The VBDs are kept too. Only the location of the VDIs' data changes, and therefore their SR. The
    checks are, in order:

    1. The argument is not a replica: OPERATION_NOT_ALLOWED.
    2. The VM is not Halted: VM_BAD_POWER_STATE.
    3. An operation on the VM or the replica is in progress: OTHER_OPERATION_IN_PROGRESS.
    4. No host can access the replica: NO_HOSTS_AVAILABLE.
    5. The VM has local TPM state, and is on the replica's host: OPERATION_NOT_ALLOWED.

    With local TPM state, the replica has its own VTPM. VTPM.get_contents, VTPM.set_contents and
    VM.revert fail with OPERATION_NOT_ALLOWED until the host has handed the state over. A start
    waits for that.
    """
    vm = pool.vms.get(self.snapshot_of)
    if vm is None or not is_replica(pool, self):
        raise OperationNotAllowed("the object is not a replica of a VM")
    _assert_idle(pool, vm, self)
    srs = [vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, self)]
    if not hosts_with_access(pool, srs):
        raise NoHostsAvailable
    media = inaccessible_media(pool, vm.ref, hosts_with_access(pool, srs))
    draft, kept = Draft(pool, context), _kept_devices(pool, vm, hosts_with_access(pool, srs))
    draft.add(
        *(sev.VbdEjected(vbd=vbd.ref) for vbd in media),
        *exchange_vtpms(pool, vm, self, context),
        *_replace_forgotten_disks(pool, vm, self, context),
        *_exchange_disks(pool, vm, self, context, kept=kept),
        _set(self, "name_label", _lost_data_snapshot_name(pool, vm, context)),
        # The snapshot now holds newer data than the replica did.
        _set(self, "snapshot_time", _last_write_time(pool, vm, context)),
        set_state(self.ref, "replicates", ""),
        *renew_generation_id(vm, context.command_id),
        _failover_alert(pool, vm, self, context),
    )
    days = LOST_DISK_RETENTION.value_in(pool.record.other_config)
    if protection := _protect_moved_disks(pool, draft.pool, vm, self):
        draft.add(protection)
    elif days and disks_of(pool, vm):
        end = context.now + timedelta(days=days)
        former_sr = vdi_in(draft.pool, disks_of(draft.pool, self)[0]).config.SR
        retention = PendingDeletion(sr=former_sr, unused=(self.ref,), retained_until=end)
        draft.add(ev.VmReplicationAdvanced(vm=self.ref, replication=retention))
    if isinstance(vm.replication, ActiveReplication) and not disks_of(pool, vm):
        # The SR to which the replication would turn is forgotten.
        stopped = vm.replication.stopped(keeps_replica=False)
        draft.add(ev.VmReplicationAdvanced(vm=vm.ref, replication=stopped))
    elif isinstance(vm.replication, ActiveReplication):
        draft.add(*_reverse_replication(draft.pool, vm, self, context, kept=kept))
    elif isinstance(vm.replication, StoppedReplication) and is_stopped_replica(vm, self):
        replication = vm.replication.without_replica()
        draft.add(ev.VmReplicationAdvanced(vm=vm.ref, replication=replication))
    return draft.events


def _assert_idle(pool: Pool, vm: Vm, replica: Vm) -> None:
    """Raise an error unless the VM is halted, and nothing uses its disks or the replica's."""
    if vm.power_state is not PowerState.HALTED:
        raise VmBadPowerState(vm.ref, expected=(PowerState.HALTED,), actual=vm.power_state)
    if vm.current_operations:
        raise OtherOperationInProgress("VM", vm.ref, vm.current_operations)
    # An operation's result would be applied to the other content. Those of a dead host have ended.
    for vbd in (*disks_of(pool, vm), *disks_of(pool, replica)):
        assert_verified(pool, vdi_in(pool, vbd))
        if operations := vdi_in(pool, vbd).current_operations:
            raise OtherOperationInProgress("VDI", vbd.config.VDI, operations)
        if replica.ref == vbd.config.VM and users_of(pool, vdi_in(pool, vbd)):
            raise VdiInUse(vbd.config.VDI, VdiOperation.UPDATE)


def _kept_devices(pool: Pool, vm: Vm, hosts: Collection[HostRef]) -> set[str]:
    """Return the devices of the disks that the VM shares, and that all these hosts can access."""
    return {
        vbd.config.userdevice
        for vbd in disks_of(pool, vm)
        if other_vms_with_disk(pool, vbd)
        and {*hosts} <= {*hosts_with_access(pool, [vdi_in(pool, vbd).config.SR])}
    }


def _protect_moved_disks(before: Pool, after: Pool, vm: Vm, replica: Vm) -> ev.Event | None:
    """Return the event that protects `replica`, if protected disks have moved to it (I54)."""
    remaining = {vbd.config.VDI for vbd in disks_of(after, vm)}
    moved = (vbd for vbd in disks_of(before, vm) if vbd.config.VDI not in remaining)
    if not any(vbd_protection_error(before, vbd) for vbd in moved):
        return None
    block = {VmOperation.DESTROY: vm.config.blocked_operations[VmOperation.DESTROY]}
    return _set(replica, "blocked_operations", {**replica.config.blocked_operations, **block})


def _reverse_replication(
    pool: Pool, vm: Vm, replica: Vm, context: Context, *, kept: set[str]
) -> list[ev.Event]:
    """Return the events that reverse the replication after a failover, to prepare failback.

    Replicas go to the VM's former host once that host is back. A snapshot preserves the state that
    both hosts have before the VM writes again, so only later changes have to be sent.

    If that snapshot is refused, the replication is reversed without it, and the next replica is a
    full copy. So is the next replica of the disks at the devices `kept`, which were not exchanged.
    """
    replication, snapshot_context = (
        vm.replication,
        replace(context, command_id=f"{context.command_id}/base"),
    )
    assert isinstance(replication, ActiveReplication), "the caller has checked the state"
    disks, held = disks_of(pool, vm), disks_of(pool, replica)
    former_disks = [vbd for vbd in held if vbd.config.userdevice not in kept]
    former_sr = vdi_in(pool, (former_disks or held)[0]).config.SR
    reverse = replication.failed_over(former_sr, context.now)
    snapshotted: list[ev.Event] = []
    with suppress(XenApiError):
        snapshotted = decide_snapshot(
            pool,
            snapshot_context,
            pool.vms[vm.ref],
            new_name=f"{vm.config.name_label}, for its replica",
        )
        # After the exchange, the replica's disks hold the VM's former data.
        source_of_copy = {copy: disk for disk, copy in replication.equal.items()}
        copies = {vbd.config.userdevice: vbd.config.VDI for vbd in former_disks}
        equal = {
            created_vdi(snapshot_context, number): source_of_copy[copies[vbd.config.userdevice]]
            for number, vbd in enumerate(disks)
            if copies.get(vbd.config.userdevice) in source_of_copy
        }
        reverse = reverse.with_common_base(created_vm(snapshot_context), equal)
    return [*snapshotted, ev.VmReplicationAdvanced(vm=vm.ref, replication=reverse)]


def has_replica_or_cd(pool: Pool, vm: Vm) -> bool:
    """Return whether `decide_automatic_failover` can have any events for the VM."""
    drives = (x for x in vbds_of_vm(pool, vm.ref) if x.config.type is VbdType.CD)
    return not all(map(has_no_disk, drives)) or bool(replicas_of(pool, vm))


def decide_automatic_failover(pool: Pool, vm: Vm, context: Context) -> list[ev.Event]:
    """Return the events that fail a halted VM over to its newest usable replica, if needed.

    This happens only if all hosts with access to the VM's inaccessible disks have been declared
    dead (I25). If the data loss would exceed `max_loss`, or the replication is stopped, the result
    is an alert instead.

    If only a CD was lost with its host, the CD is ejected, because it would prevent the VM from
    starting elsewhere.

    The result is empty if no replica is usable, or if the newest usable replica is busy. An older
    replica would lose more data.
    """
    if not has_replica_or_cd(pool, vm):
        return []
    srs = list(dict.fromkeys(vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)))
    inaccessible = [sr for sr in srs if not hosts_with_access(pool, [sr])]
    if not inaccessible:
        media = inaccessible_media(pool, vm.ref, hosts_with_access(pool, srs))
        lost = [vbd for vbd in media if _are_all_hosts_dead(pool, [vdi_in(pool, vbd).config.SR])]
        return [sev.VbdEjected(vbd=vbd.ref) for vbd in lost]
    if not _are_all_hosts_dead(pool, inaccessible):
        return []
    return _fail_over_to_newest_replica(pool, vm, context)


def _fail_over_to_newest_replica(pool: Pool, vm: Vm, context: Context) -> list[ev.Event]:
    failover_context = replace(context, command_id=f"{context.command_id}/failover/{vm.ref}")
    for replica in replicas_of(pool, vm):
        if not hosts_for_replica(pool, vm, replica):
            continue
        if is_stopped_replica(vm, replica) or _data_loss(
            pool, vm, replica, context
        ) > _max_data_loss(vm):
            return _manual_failover_alert(pool, vm, replica, failover_context)
        try:
            return fail_over(pool, failover_context, replica)
        except NoHostsAvailable:
            continue
        except XenApiError:
            # The replica is reachable, and probably only busy: an older one would lose more data.
            return []
    return []


def _are_all_hosts_dead(pool: Pool, srs: list[SrRef]) -> bool:
    """Return whether these SRs have hosts, and all of them have been declared dead.

    A host does not count as dead if it was shut down deliberately, or if the restart storm
    protection is waiting for it to return (`ha_awaited_hosts`).
    """
    hosts = [pool.pbds[PbdRef(ref)].host for sr in srs for ref in pool.linked_refs("SR.PBDs", sr)]
    awaited = pool.record.ha_awaited_hosts
    return bool(hosts) and all(
        pool.is_lost(host) and host not in awaited and not pool.hosts[host].has_planned_stop
        for host in hosts
    )


def _set(vm: Vm, field: str, value: Any) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=vm.ref, field=field, value=value)


def _data_loss(pool: Pool, vm: Vm, replica: Vm, context: Context) -> timedelta:
    """Return an upper bound for the period of writes that a failover to `replica` loses.

    The bound allows for masters' clocks that run slow.

    It is zero if `replica` is the latest replica, and the VM is halted and unchanged since then.
    """
    replication = vm.replication
    if (
        isinstance(replication, ActiveReplication)
        and replication.replica == replica.ref
        and is_unchanged(pool, vm, replication)
    ):
        return timedelta()
    return (_last_write_time(pool, vm, context) - replica.snapshot_time) / SLOWED_CLOCK_RATE


def _last_write_time(pool: Pool, vm: Vm, context: Context) -> datetime:
    """Return the latest time at which the VM may have written to its disks.

    This is the time at which its hosts were declared dead, or now if any of them is not dead.
    """
    srs = [vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)]
    hosts = [pool.pbds[PbdRef(ref)].host for sr in srs for ref in pool.linked_refs("SR.PBDs", sr)]
    ends = [
        pool.host_metrics[pool.hosts[host].metrics].last_updated
        if pool.is_lost(host)
        else context.now
        for host in hosts
    ]
    return max(ends, default=context.now)


def _max_data_loss(vm: Vm) -> timedelta:
    """Return the VM's `max_loss` for automatic failover, or timedelta.max if it has no limit."""
    if not isinstance(vm.replication, ConfiguredReplication):
        return timedelta.max
    limit_s = MAX_LOSS_RANGE.clamp(vm.replication.loss_s_max)
    return timedelta(seconds=limit_s) if limit_s else timedelta.max


def _manual_failover_alert(pool: Pool, vm: Vm, replica: Vm, context: Context) -> list[ev.Event]:
    """Return the alert that an operator must decide on the failover, once for each replica."""
    if active_alert(pool, catalog.VM_FAILOVER_NEEDS_APPROVAL, vm.uuid, replica.uuid):
        return []
    name, loss = vm.config.name_label, _data_loss(pool, vm, replica, context)
    is_stopped = is_stopped_replica(vm, replica)
    reason = (
        "its replication is stopped"
        if is_stopped
        else f"this exceeds its max_loss of {_format_seconds(_max_data_loss(vm))}"
    )
    body = (
        f"The newest replica of {name} may lack the last {_format_seconds(loss)} of writes. The VM was not "
        f"failed over automatically, because {reason}. Run `vmpool vm failover {shlex.quote(name)}` to fail over "
        "anyway. If its host returns first, the VM starts there without data loss"
    )
    return [_alert(vm, catalog.VM_FAILOVER_NEEDS_APPROVAL, body, context, about=replica.uuid)]


def _failover_alert(pool: Pool, vm: Vm, replica: Vm, context: Context) -> AlertRaised:
    """Return the alert that reports a failover, with the replica's time and the data loss."""
    srs = [vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, replica)]
    hosts = ", ".join(pool.hosts[host].name_label for host in hosts_with_access(pool, srs))
    loss, moment = (
        _format_seconds(_data_loss(pool, vm, replica, context)),
        format_time(replica.snapshot_time, seconds=True),
    )
    body = (
        f"{vm.config.name_label} restarts on {hosts} from the replica of {moment}; at most the "
        f"last {loss} of writes are lost. If its former host returns, that data is in the "
        f"snapshot {_lost_data_snapshot_name(pool, vm, context)}"
    )
    if has_local_vtpm(pool, vm) and not replica.VTPMs:
        body += ". The replica is older than the VM's TPM, so the TPM is now empty"
    if (newest := replicas_of(pool, vm)[0]).ref != replica.ref:
        body += f". The newer replica {newest.config.name_label} was not used"
    return _alert(vm, catalog.VM_FAILED_OVER, body, context)


def _format_seconds(time: timedelta) -> str:
    return f"{math.ceil(time.total_seconds())} s"


def _alert(
    vm: Vm, alert_type: AlertType, body: str, context: Context, about: str = ""
) -> AlertRaised:
    return new_alert_event(
        context.command_id,
        alert_type,
        body,
        cls=MessageClass.VM,
        obj_uuid=vm.uuid,
        about=about,
    )


def _lost_data_snapshot_name(pool: Pool, vm: Vm, context: Context) -> str:
    """Return the name of the snapshot that holds the VM's data from before the failover."""
    return f"{vm.config.name_label} until {format_time(_last_write_time(pool, vm, context), seconds=True)}"


def _exchange_disks(
    pool: Pool, vm: Vm, replica: Vm, context: Context, *, kept: set[str]
) -> list[ev.Event]:
    """Return the events that give the VM the replica's data, and the replica the VM's.

    Normally, two disks swap their contents. A disk that was added after the replica was taken, or
    that another VM has too, moves to the replica unchanged. No clean-up deletes such a disk (I36).
    The disks at the devices `kept` stay as they are.
    """
    copies = {vbd.config.userdevice: vbd for vbd in disks_of(pool, replica)}
    numbers = count(len(vbds_of_vm(pool, replica.ref)))
    events: list[ev.Event] = []
    for vbd in (x for x in disks_of(pool, vm) if x.config.userdevice not in kept):
        disk, copy = vbd.config.VDI, copies.get(vbd.config.userdevice)
        if copy is not None and _may_swap(pool, vm, disk, copy.config.VDI):
            events.append(sev.VdisSwapped(vdi=disk, other=copy.config.VDI))
            continue
        events.append(sev.VbdDestroyed(vbd=vbd.ref))
        if copy is not None:
            config = with_changes(vbd.config, VDI=copy.config.VDI)
            events.append(sev.VbdDestroyed(vbd=copy.ref))
            events += _prepare_as_replacement(copy.config.VDI, pool.vdis[disk])
            events.append(new_vbd(context.command_id, next(numbers), config))
        moved = new_vbd(context.command_id, next(numbers), with_changes(vbd.config, VM=replica.ref))
        events.append(with_changes(moved, is_added=True))
    return events


def _replace_forgotten_disks(pool: Pool, vm: Vm, replica: Vm, context: Context) -> list[ev.Event]:
    """Return the events that move the replica's copies of the VM's forgotten disks to the VM."""
    free = lost_disks_map(vm).keys() - {x.config.userdevice for x in vbds_of_vm(pool, vm.ref)}
    copies = {
        x.config.userdevice: x for x in disks_of(pool, replica) if x.config.userdevice in free
    }
    if not copies:
        return []
    events: list[ev.Event] = [sev.VmDiskLossEnded(vm=vm.ref, userdevices=tuple(copies))]
    for number, copy in enumerate(copies.values()):
        config = with_changes(copy.config, VM=vm.ref)
        events += [
            sev.VbdDestroyed(vbd=copy.ref),
            *_prepare_as_replacement(copy.config.VDI, vdi_in(pool, copy)),
            new_vbd(f"{context.command_id}/forgotten", number, config),
        ]
    return events


def _may_swap(pool: Pool, vm: Vm, disk: VdiRef, copy: VdiRef) -> bool:
    """Return whether neither disk is shared, and `copy` is not known to have another source."""
    equal = vm.replication.equal if isinstance(vm.replication, ActiveReplication) else {}
    # Either the copy or its counterpart in the base snapshot is a snapshot of the source disk.
    pair = (pool.vdis.get(ref) for ref in (copy, *(x for x in equal if equal[x] == copy)))
    sources = {x.snapshot_of for x in pair if x is not None and x.is_a_snapshot}
    is_unshared = vms_of_vdi(pool, disk) == {vm.ref} and len(vms_of_vdi(pool, copy)) == 1
    return is_unshared and (not sources or disk in sources)


def _prepare_as_replacement(copy: VdiRef, disk: Vdi) -> list[ev.Event]:
    """Return the events that let a VM use `copy`, which may be a snapshot, as it used `disk`."""
    fields = {
        "read_only": disk.config.read_only,
        "sharable": disk.config.sharable,
        "is_a_snapshot": False,
        "snapshot_of": NULL_VDI,
    }
    return [ev.FieldSet(object_class="VDI", ref=copy, field=k, value=v) for k, v in fields.items()]
