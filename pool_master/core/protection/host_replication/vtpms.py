"""Replicates and fails over TPM state that is stored only on the VM's host.

Problem: a replica's encrypted disks are useless without the TPM state of the same instant. A host
stores that state under the UUID of its VM or snapshot, and it must never enter the event log. A
failover is one log record, and cannot wait for the failed host.

Mechanism: the leader copies the state (shell/leader/vtpm_transfers.py). Its work is the entries of
`Pool.stale_domains` that are retained, which means that their host may not delete the state yet.

- After the disks of a new replica, the snapshot's state is copied to the replica's host, under the
  UUID that the replica will have.
- A failover makes the VM the heir of the replica's state, and the replica the heir of the VM's. On
  each of the two hosts, the state is copied to its heir's UUID, and the original is then deleted.

Safety:

- A replica is recorded only after its state is stored, and no replication changes the state of an
  earlier replica (I25).
- No host gets a command for an heir before its state has arrived (reconciler/commands.py).
- State is never copied to a UUID under which the host has yet to hand over or delete other state.
- Every copy has a VTPM or an entry from before its first write, so that a host finally deletes it.
- A restored pool cannot know which copies were made after its backup. It copies state only to an
  heir that has none, and deletes only what it has copied. A replica's UUID derives from the name of
  its first image, so the pool also finds the state of a replica that is newer than its backup.

Swapping the names of the two states, instead of copying them, would confuse a restored pool.

See docs/design/guests.md#tpm-state.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from pool_master.core.devices.vtpm import create_clone_vtpm, destroy_vtpms
from pool_master.core.log import events as ev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.protection.host_replication.configuration import retry_time
from pool_master.core.rules.hardware.vtpms import (
    awaited_vtpm_state,
    has_local_vtpm,
    has_vtpm_state,
    local_host_of,
    local_host_of_sr,
    stranded_source,
    vtpm_incarnation_min,
)
from pool_master.core.rules.storage.disks import (
    disks_of,
    hosts_with_access,
    srs_of_vm,
    vdi_in,
    vms_of_vdi,
)
from pool_master.core.rules.storage.lineage import was_created_as_replica
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool, StaleDomain, stale_key
from pool_master.core.state.protection.host_replication import CopyingReplication
from pool_master.core.state.storage import Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.creation import created_vm
from shared.protocol.vtpm import VTPM_STATE
from shared.xenapi.errors import OperationNotAllowed, SrHasNoPbds, XenApiError
from shared.xenapi.refs import NULL_HOST, HostRef, VdiRef, derive

# Seed of derived IDs: do not reword.
_REPLICA_IDENTITY: Final = "{}/replica"
_RETAINED: Final = Index[StaleDomain]("stale_domains", lambda x: x.is_retained)


class VtpmCopy(NamedTuple):
    """A copy of TPM state between the VTPM directories of two hosts, or within one.

    `has_state` is as in `ReadVtpm`, and `incarnation` as in `WriteVtpm`. If the state `may_be_lost`
    and the source has none, the copy succeeds without a write, so the state stays missing. With
    `keeps_from`, there is no write either if the destination has state of that incarnation or later.
    """

    source: HostRef
    source_uuid: str
    destination: HostRef
    destination_uuid: str
    has_state: bool
    incarnation: int = 0
    may_be_lost: bool = False
    keeps_from: int | None = None


# --- New replicas


def replica_identity(pool: Pool, replication: CopyingReplication, snapshot: Vm) -> str:
    """Return the ID of the command that creates the replica, once all its disks exist."""
    first = _first_disk(pool, snapshot)
    return _identity(pool.vdis[replication.copies[first]].location if first else snapshot.uuid)


def _first_disk(pool: Pool, vm: Vm) -> VdiRef | None:
    return next((vbd.config.VDI for vbd in disks_of(pool, vm)), None)


def _identity(image_name: str) -> str:
    return _REPLICA_IDENTITY.format(image_name)


def request_vtpm_copy(
    pool: Pool, replication: CopyingReplication, snapshot: Vm
) -> list[ev.Event] | None:
    """Return the events that make the leader copy the snapshot's TPM state for its replica.

    There are none while the copy is in progress, or while a failed copy is being deleted. The result
    is None once the copy is complete.

    Raises:
        SrHasNoPbds: no host has access to the replica's SR.
    """
    uuid = derive(replica_identity(pool, replication, snapshot), "VM")
    for entry in _RETAINED.find(pool):
        if entry.snapshot == snapshot.ref and entry.vm_uuid != uuid:
            # The first disk was sent again since the copy.
            again = with_changes(replication, has_vtpm_copy=False)
            return [
                vev.VtpmStateReleased(host=entry.host, vm_uuid=entry.vm_uuid),
                ev.VmReplicationAdvanced(vm=snapshot.snapshot_of, replication=again),
            ]
    if replication.has_vtpm_copy:
        return None
    if not (hosts := hosts_with_access(pool, [replication.sr])):
        raise SrHasNoPbds(replication.sr)
    if stale_key(hosts[0], uuid, VTPM_STATE) in pool.stale_domains:
        return []
    return [vev.VtpmStateRetained(host=hosts[0], vm_uuid=uuid, snapshot=snapshot.ref)]


def create_replica_vtpm(pool: Pool, snapshot: Vm, context: Context) -> Iterator[ev.Event]:
    """Yield the events that give a new replica the state that was copied, if there is any."""
    for entry in _RETAINED.find(pool) if snapshot.VTPMs else ():
        if entry.snapshot == snapshot.ref:
            created = create_clone_vtpm(pool, context.command_id, created_vm(context), [])
            yield with_changes(created, sr_uuid="", has_state=has_vtpm_state(pool, snapshot))
            yield vev.VtpmStateReleased(host=entry.host, vm_uuid=entry.vm_uuid, is_in_use=True)


# --- Failover


def exchange_vtpms(pool: Pool, vm: Vm, replica: Vm, context: Context) -> list[ev.Event]:
    """Return the events that give the VM the replica's TPM state, and the replica the VM's.

    `pool` is the state before the exchange of the disks. If the replica is older than the VM's TPM,
    the VM gets an empty TPM. A VM whose state is on shared storage keeps that state.

    Raises:
        OperationNotAllowed: both states are on one host, where each would wait for the other.
    """
    if not has_local_vtpm(pool, vm):
        return destroy_vtpms(pool, replica)
    former, new = local_host_of(pool, vm), local_host_of(pool, replica)
    if former == new != NULL_HOST:
        raise OperationNotAllowed(
            f"{vm.config.name_label} has a TPM, and is on the same host as its replica; revert to "
            f"the snapshot {replica.config.name_label} instead"
        )
    events: list[ev.Event] = []
    if not replica.VTPMs:
        srs = srs_of_vm(pool, replica.ref, with_media=False)
        events.append(create_clone_vtpm(pool, context.command_id, replica.ref, srs))
    events.append(vev.VtpmsSwapped(vm=vm.ref, other=replica.ref))
    # After an earlier failover, the VM's state may still be stored under another UUID.
    awaited = awaited_vtpm_state(pool, vm)
    owners = (former, awaited.vm_uuid if awaited else vm.uuid, replica), (new, replica.uuid, vm)
    return events + [
        vev.VtpmStateRetained(host=host, vm_uuid=uuid, heir=heir.ref)
        for host, uuid, heir in owners
        if host != NULL_HOST
    ]


# --- Restored pools


def retain_after_restore(pool: Pool) -> list[ev.Event]:
    """Return the events that keep the heirs' entries, which a restore would forget."""
    entries = (x for x in _RETAINED.find(pool) if x.heir in pool.vms)
    return [_retain_unverified(x.host, x.vm_uuid, pool.vms[x.heir]) for x in entries]


def follow_replica_image(pool: Pool, vm: Vm, disk: Vdi, image: Vdi) -> list[ev.Event]:
    """Return the events that give a restored VM the TPM state of a replica whose image it adopts.

    `pool` is the state before `disk` adopts `image`. A replica that the pool knows gets the VM's
    state, as in a failover.
    """
    former, new = local_host_of(pool, vm), local_host_of_sr(pool, image.config.SR)
    if not has_local_vtpm(pool, vm) or new in (former, NULL_HOST):
        return []
    owners = (pool.vms[ref] for ref in sorted(vms_of_vdi(pool, image.ref)))
    if replica := next((x for x in owners if x.replicates and x.VTPMs), None):
        back = [] if former == NULL_HOST else [_retain_unverified(former, vm.uuid, replica)]
        return [_retain_unverified(new, replica.uuid, vm), *back]
    is_unknown = was_created_as_replica(image) and not vms_of_vdi(pool, image.ref)
    if is_unknown and disk.ref == _first_disk(pool, vm):
        return [_retain_unverified(new, derive(_identity(image.location), "VM"), vm)]
    return []


def _retain_unverified(host: HostRef, vm_uuid: str, heir: Vm) -> ev.Event:
    return vev.VtpmStateRetained(host=host, vm_uuid=vm_uuid, heir=heir.ref, is_unverified=True)


def _is_verified(pool: Pool, entry: StaleDomain) -> bool:
    """Return whether the pool knows the hosts of the entry's heir and of its former owner."""
    vms = filter(None, (pool.vms.get(entry.heir), pool.vm_of_uuid(entry.vm_uuid)))
    disks = (vdi_in(pool, vbd) for vm in vms for vbd in disks_of(pool, vm))
    return not (entry.is_unverified and any(x.is_unverified for x in disks))


def _has_moved_on(pool: Pool, entry: StaleDomain, heir: Vm) -> bool:
    """Return whether the heir has left the host, or the former owner has returned to it."""
    former = pool.vm_of_uuid(entry.vm_uuid)
    has_returned = former is not None and local_host_of(pool, former) == entry.host
    return has_returned or local_host_of(pool, heir) != entry.host


# --- The leader's copies


def due_vtpm_entries(pool: Pool) -> list[StaleDomain]:
    """Return the retained entries whose state can be copied now, or is no longer needed."""
    retained = (x for x in _RETAINED.find(pool) if _is_verified(pool, x))
    return [x for x in retained if _owner_of(pool, x) is None or pending_vtpm_copy(pool, x)]


def _owner_of(pool: Pool, entry: StaleDomain) -> Vm | None:
    """Return the entry's heir, or its snapshot that is being replicated. None means it is obsolete."""
    owner = pool.vms.get(entry.heir) or pool.vms.get(entry.snapshot)
    if owner is None or not owner.VTPMs:
        return None
    if entry.is_unverified and _has_moved_on(pool, entry, owner):
        return None
    return owner if owner.ref == entry.heir or _replication_of(pool, owner) else None


def _replication_of(pool: Pool, snapshot: Vm) -> CopyingReplication | None:
    replication = pool.vms.get(snapshot.snapshot_of, snapshot).replication
    if isinstance(replication, CopyingReplication) and replication.snapshot == snapshot.ref:
        return replication
    return None


def pending_vtpm_copy(pool: Pool, entry: StaleDomain) -> VtpmCopy | None:
    """Return the copy that the leader must make now for a retained entry, or None."""
    if (owner := _owner_of(pool, entry)) is None:
        return None
    host, has_state = entry.host, has_vtpm_state(pool, owner)
    if replication := _replication_of(pool, owner):
        copy = VtpmCopy(local_host_of(pool, owner), owner.uuid, host, entry.vm_uuid, has_state)
        return None if replication.has_vtpm_copy else copy
    if not pool.is_reachable(host) or stale_key(host, owner.uuid, VTPM_STATE) in pool.stale_domains:
        return None
    copy = VtpmCopy(host, entry.vm_uuid, host, owner.uuid, has_state, entry.heir_incarnation)
    if entry.is_unverified:
        oldest = vtpm_incarnation_min(pool, owner)
        return copy._replace(has_state=False, may_be_lost=True, keeps_from=oldest)
    if entry.was_stranded and stranded_source(pool, entry.vm_uuid, host) not in pool.hosts:
        return copy._replace(has_state=False, may_be_lost=True)  # No other host will supply it.
    return copy


def decide_vtpm_entry(
    pool: Pool,
    entry: StaleDomain,
    error: XenApiError | None,
    context: Context,
    *,
    was_written: bool = False,
) -> list[ev.Event]:
    """Return the events that follow the `pending_vtpm_copy` of an entry, or release an obsolete one.

    The failed copy for a replica is deleted, and the replication repeats it. State that has failed
    to reach its heir stays retained, and the leader tries again. `was_written` means that the copy
    has stored state.
    """
    if pool.stale_domains.get(entry.key) != entry:
        return []
    is_in_use = entry.is_unverified and not was_written
    released = vev.VtpmStateReleased(host=entry.host, vm_uuid=entry.vm_uuid, is_in_use=is_in_use)
    if (owner := _owner_of(pool, entry)) is None:
        return [released]
    if (replication := _replication_of(pool, owner)) is None:
        # The state has replaced any that a failed migration had left on this host.
        vtpms = (pool.vtpms[ref] for ref in owner.VTPMs)
        ended = [vev.VtpmStateRecovered(vtpm=x.ref) for x in vtpms if x.stranded_on == entry.host]
        return [released, *ended] if error is None else []
    if error is None:
        replication = replication.vtpm_copied()
        return [ev.VmReplicationAdvanced(vm=owner.snapshot_of, replication=replication)]
    replication = replication.step_failed(error, retry_time(replication.attempts, context.now))
    return [released, ev.VmReplicationAdvanced(vm=owner.snapshot_of, replication=replication)]
