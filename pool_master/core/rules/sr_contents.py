"""Lists the objects whose data is in some SRs, in the terms in which users know them.

`SR.VDIs` does not show which VMs, snapshots and replicas depend on an SR, and it omits TPM state.
The same list names the losses of a removal, and tells an evacuation what is left to move.

An evacuation with `move_disks=all` ejects the host's ISOs last, so a failed evacuation leaves them
in the remaining VMs. Snapshots keep them, and a revert ejects a CD with which the VM cannot start.
A snapshot remembers a lost disk, and a revert then refuses to detach the VM's disk.

`pool.eject` and `SR.forget` themselves refuse no loss: clients detach SRs on purpose, and nothing
is erased.
"""

from collections.abc import Container, Iterator, Sequence
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.confirmed_losses import loss_id
from pool_master.core.rules.hardware.vtpms import has_shared_vtpm_state, shares_vtpms
from pool_master.core.rules.replica_queries import has_replication
from pool_master.core.rules.storage.deletion_protection import vm_protection_error
from pool_master.core.rules.storage.disks import srs_of_vm, vbds_of_vdi
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ActiveReplication
from pool_master.core.state.storage import Vdi
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import HostRef, PbdRef, SrRef, VdiRef, VmRef


class ContentKind(StrEnum):
    """The kinds of objects that have data in an SR, in the order in which they are listed."""

    VM = "vm"
    TEMPLATE = "template"
    SNAPSHOT = "snapshot"
    TPM = "tpm"
    MEMORY = "memory"
    DISK = "disk"
    REPLICA = "replica"
    WORKING_SNAPSHOT = "working_snapshot"
    ISO = "iso"


class Content(NamedTuple):
    """An object with data in an SR. `ref` is a VDI for the kinds DISK and ISO, and otherwise a VM."""

    kind: ContentKind
    ref: str


def local_srs_of(pool: Pool, host: HostRef) -> list[SrRef]:
    """Return the SRs to which no other host has a PBD."""
    srs = (pool.pbds[PbdRef(ref)].SR for ref in pool.linked_refs("host.PBDs", host))
    return [sr for sr in srs if len(pool.linked_refs("SR.PBDs", sr)) == 1]


_PROTECTABLE = frozenset({ContentKind.VM, ContentKind.TEMPLATE, ContentKind.SNAPSHOT})


def losses_of_host(
    pool: Pool, host: HostRef, moved: Container[Content] = ()
) -> Iterator[StringMap]:
    """Describe everything that the pool would lose with the host, once `moved` has left it."""
    for content in contents_of(pool, local_srs_of(pool, host)):
        if content not in moved:
            yield describe_content(pool, content)
    for content in dict.fromkeys((*stranded_contents(pool, host), *unlocated_contents(pool))):
        loss = describe_content(pool, content)
        yield loss | {"text": f"{loss['text']}, if this host has it"}


def contents_of(pool: Pool, srs: Sequence[SrRef]) -> list[Content]:
    """Return the objects that have data in these SRs, each once, ordered by kind.

    Temporary disks and those of incomplete replicas are omitted.
    """
    vdis = (pool.vdis[VdiRef(ref)] for sr in srs for ref in pool.linked_refs("SR.VDIs", sr))
    replications = (vm.replication for vm in vms_where(pool, has_replication))
    incomplete = {ref for each in replications if each for ref in each.leftover_refs}
    kept = (vdi for vdi in vdis if not (vdi.is_temporary or vdi.ref in incomplete))
    found = dict.fromkeys(content for vdi in kept for content in _users_of(pool, vdi))
    uuids = {pool.srs[sr].uuid for sr in srs}
    owners = (pool.vms[vtpm.VM] for vtpm in pool.vtpms.values() if vtpm.sr_uuid in uuids)
    found.update((Content(ContentKind.TPM, vm.ref), None) for vm in owners)
    return sorted(found, key=lambda content: list(ContentKind).index(content.kind))


def unlocated_contents(pool: Pool) -> list[Content]:
    """Return the memory images and TPM states that one host has outside its SRs, if it is unknown.

    A disk in a local SR shows which host that is, so only VMs without such a disk are listed.
    """
    tpm_owners = (pool.vms[x.VM] for x in pool.vtpms.values() if x.has_state and not x.sr_uuid)
    found = [
        *(Content(ContentKind.TPM, vm.ref) for vm in (() if shares_vtpms(pool) else tpm_owners)),
        *(Content(ContentKind.MEMORY, vm.ref) for vm in vms_where(pool, _is_in_suspend_directory)),
    ]
    srs_of = partial(srs_of_vm, pool, with_media=False)
    return [x for x in found if all(pool.srs[sr].shared for sr in srs_of(VmRef(x.ref)))]


def stranded_contents(pool: Pool, host: HostRef) -> list[Content]:
    """Return the TPM states that failed live migrations have left on the host."""
    owners = (pool.vms[x.VM] for x in pool.vtpms.values() if x.stranded_on == host)
    return [Content(ContentKind.TPM, x.ref) for x in owners if not has_shared_vtpm_state(pool, x)]


def _is_in_suspend_directory(vm: Vm) -> bool:
    return bool(vm.suspend_image)


def _users_of(pool: Pool, vdi: Vdi) -> Iterator[Content]:
    """Yield the objects that need this VDI. A base image counts through the disks above it."""
    sr, owner = pool.srs[vdi.config.SR], pool.vms.get(vdi.image_of)
    if type_of(sr).has_isos:
        yield Content(ContentKind.ISO, vdi.ref)
    elif owner is not None and owner.suspend_VDI == vdi.ref:
        yield Content(ContentKind.MEMORY, owner.ref)
    elif vbds := vbds_of_vdi(pool, vdi.ref):
        for vm in (pool.vms[vbd.config.VM] for vbd in vbds):
            yield Content(_kind_of(pool, vm), vm.ref)
            if vm.VTPMs and not (sr.shared or has_shared_vtpm_state(pool, vm)):
                yield Content(ContentKind.TPM, vm.ref)
    elif vdi.managed and not vdi.missing:
        yield Content(ContentKind.DISK, vdi.ref)


def _kind_of(pool: Pool, vm: Vm) -> ContentKind:
    if vm.replicates or (vm.held_replica if vm.is_a_snapshot else source_of(vm)):
        return ContentKind.REPLICA
    if is_working_snapshot(pool, vm):
        return ContentKind.WORKING_SNAPSHOT
    if vm.is_a_snapshot:
        return ContentKind.SNAPSHOT
    return ContentKind.TEMPLATE if vm.config.is_a_template else ContentKind.VM


def is_working_snapshot(pool: Pool, vm: Vm) -> bool:
    """Return whether this is a snapshot that a backup or a replication has taken, and replaces."""
    origin = pool.vms.get(vm.snapshot_of)
    replication = origin.replication if origin else None
    is_base = isinstance(replication, ActiveReplication) and replication.base == vm.ref
    return is_base or bool(
        vm.working_snapshot or (replication and vm.ref in replication.leftover_refs)
    )


def describe_content(pool: Pool, content: Content) -> dict[str, str]:
    """Return the object's `kind` and `ref`, a `text` for users, and the `id` of its loss.

    If deletion protection forbids the loss, `blocker` has the reason and the remedy.
    """
    kind, ref = content.kind.value, content.ref
    loss = {"kind": kind, "ref": ref, "text": _text_of(pool, content), "id": _id_of(pool, content)}
    if content.kind in _PROTECTABLE and vm_protection_error(vm := pool.vms[VmRef(ref)]):
        loss["blocker"] = (
            f"{describe_vm(pool, vm)} has deletion protection, and would lose disks: move them, or "
            "turn the protection off"
        )
    return loss


def _id_of(pool: Pool, content: Content) -> str:
    """Return the ID by which a user confirms the loss of the content, or "" if that is not needed.

    Jobs replace their copies every few minutes. The pool recreates those of its own VMs, and the
    replicas of another pool's VM share one ID.
    """
    if content.kind not in {ContentKind.REPLICA, ContentKind.WORKING_SNAPSHOT}:
        return loss_id(content.kind, content.ref)
    copy = pool.vms[VmRef(content.ref)]
    if copy.replicates or content.kind is ContentKind.WORKING_SNAPSHOT:
        return ""
    return loss_id(content.kind, pool.vms.get(copy.snapshot_of, copy).ref)


def _text_of(pool: Pool, content: Content) -> str:
    if content.kind in {ContentKind.DISK, ContentKind.ISO}:
        vdi = pool.vdis[VdiRef(content.ref)]
        noun = "ISO" if content.kind is ContentKind.ISO else "unattached disk"
        return f"the {noun} {vdi.config.name_label or vdi.uuid}"
    parts = {ContentKind.TPM: "the TPM state", ContentKind.MEMORY: "the memory image"}
    name = describe_vm(pool, pool.vms[VmRef(content.ref)])
    return f"{parts.get(content.kind, 'disks')} of {name}"


def describe_vm(pool: Pool, vm: Vm) -> str:
    """Return a phrase such as "the template debian" or "the snapshot monday of web"."""
    kind = _kind_of(pool, vm)
    noun = "VM" if kind is ContentKind.VM else kind.replace("_", " ")
    origin = pool.vms.get(vm.snapshot_of)
    return f"the {noun} {vm.config.name_label}{f' of {origin.config.name_label}' if origin else ''}"
