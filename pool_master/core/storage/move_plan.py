"""Plans the steps that copy disks to another host, and accepts the move or copy.

Problem: a disk and its snapshots share most of their data. Separate copies would multiply it.

Mechanism: the destination replays the disk's history. One new disk receives the oldest snapshot in
full, and then only the changes up to each later snapshot, and finally up to the disk itself. A
snapshot of the new disk is taken after each snapshot has arrived. This needs only operations that
every SR type has. migration/moves.py runs the steps.

See docs/design/migration.md#moves-with-snapshots.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.managed_state import inherited_job
from pool_master.core.rules.networks.migration_network import migration_route
from pool_master.core.rules.sr_contents import is_working_snapshot, local_srs_of
from pool_master.core.rules.storage.disks import (
    can_access_sr,
    common_layer,
    disks_of,
    hosts_with_access,
    layers_of,
    users_of,
    vdi_in,
)
from pool_master.core.rules.storage.lineage import as_successor
from pool_master.core.rules.storage.own_disks import has_own_disk
from pool_master.core.rules.storage.space import allocated_bytes, unplanned_bytes
from pool_master.core.rules.storage.sr_types import (
    can_store_memory_images,
    new_disk_format,
    type_of,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.move import CreateStep, MoveStep, ResizeStep, SendStep, created_disks
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.live_disks import as_snapshot
from pool_master.core.storage.operations import choose_storage_host
from pool_master.core.storage.sr import guard_new_disk
from pool_master.core.storage.vdi import FORMAT_KEY, copied_disk, validate_disk_size
from shared.settings.definitions import MIGRATION_RATE
from shared.storage.sr_types import QCOW2
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import OperationNotAllowed, SrFull
from shared.xenapi.refs import NULL_VDI, NULL_VM, HostRef, PbdRef, SrRef, VdiRef, VmRef

# A mirror sends this many bytes of holes in about five seconds.
HOLE_BYTES_TOLERATED: Final = 32 << 30
# It sends holes about this many times faster than data, unless a bandwidth limit slows down both.
HOLE_SPEEDUP: Final = 16


class PlannedCopy(NamedTuple):
    """A disk or memory image of `owner` that moves to `sr`, and the estimate of its transfer."""

    vdi: Vdi
    sr: SrRef
    owner: VmRef
    size_bytes: int


def planned_copies(
    pool: Pool, vm: Vm, host: HostRef, targets: dict[VdiRef, SrRef]
) -> list[PlannedCopy]:
    """Return all images that move with a VM to `host`, with the versions of each disk oldest first.

    These are the VM's disks that `targets` gives another SR, and the disks of its `moving_snapshots`
    that are versions of them. Other disks of those snapshots, and memory images, move if they are in
    `targets`, if the host cannot access them, or if they are in an SR that the VM leaves. An image
    of a snapshot stays if it is missing, or if no live host has it. A memory image gets another SR
    if its target has no files.

    Raises:
        OperationNotAllowed: the host has no SR for one of the images.
    """
    own = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
    srs = [targets.get(vdi.ref, vdi.config.SR) for vdi in own]
    moved = {vdi.ref: sr for vdi, sr in zip(own, srs, strict=True) if sr != vdi.config.SR}
    left = {vdi.config.SR for vdi in own}.difference(srs)
    found: dict[VdiRef, tuple[SrRef, VmRef]] = {}
    for owner in (*moving_snapshots(pool, vm), vm):
        for vdi, is_memory in _images_of(pool, owner, is_optional=owner is not vm):
            is_stranded = vdi.config.SR in left or not can_access_sr(pool, host, vdi.config.SR)
            sr = targets.get(vdi.ref) or moved.get(vdi.snapshot_of)
            is_unsuitable = sr is not None and is_memory and not can_store_memory_images(pool, sr)
            if is_unsuitable or (sr is None and is_stranded):
                sr = _fallback_sr(pool, vdi, host, [*moved.values(), *srs], is_memory=is_memory)
            if sr is not None and sr != vdi.config.SR:
                found[vdi.ref] = sr, owner.ref
    copies: list[PlannedCopy] = []
    previous: dict[tuple[VdiRef, SrRef], Vdi] = {}
    for ref, (sr, owner_ref) in found.items():
        vdi = pool.vdis[ref]
        size = _transfer_bytes(pool, vdi, previous.get(_history_key(vdi, sr)))
        if type_of(pool.srs[vdi.config.SR]).is_thick:
            size = vdi.config.virtual_size  # The amount of data in a thick volume is unknown.
        previous[_history_key(vdi, sr)] = vdi
        copies.append(PlannedCopy(vdi, sr, owner_ref, size))
    return copies


def moving_snapshots(pool: Pool, vm: Vm) -> list[Vm]:
    """Return the snapshots that move with a VM, oldest first.

    Replicas stay where they protect the VM. The snapshots on which the next backup or replica would
    be based stay too, because their jobs replace them anyway.
    """
    snapshots = (pool.vms[VmRef(ref)] for ref in pool.linked_refs("VM.snapshots", vm.ref))
    return sorted(
        (x for x in snapshots if not (x.replicates or is_working_snapshot(pool, x))),
        key=lambda snapshot: snapshot.snapshot_time,
    )


def _images_of(pool: Pool, owner: Vm, *, is_optional: bool) -> list[tuple[Vdi, bool]]:
    """Return the images of a VM or snapshot, each with whether it is its memory.

    With `is_optional`, the images that cannot move with it are omitted.
    """
    vbds = [x for x in disks_of(pool, owner) if not is_optional or has_own_disk(pool, x)]
    images = [(vdi_in(pool, vbd), False) for vbd in vbds]
    if owner.suspend_VDI in pool.vdis:
        images.append((pool.vdis[owner.suspend_VDI], True))
    if not is_optional:
        return images
    return [x for x in images if not x[0].missing and hosts_with_access(pool, [x[0].config.SR])]


def _fallback_sr(
    pool: Pool, vdi: Vdi, host: HostRef, preferred: list[SrRef], *, is_memory: bool
) -> SrRef:
    """Return the first SR of `preferred`, or else of the host, that can store the image there."""
    plugged = (pool.pbds[PbdRef(ref)].SR for ref in pool.linked_refs("host.PBDs", host))
    for sr in (*preferred, *((vdi.config.SR,) if is_memory else ()), *plugged):
        is_suitable = not is_memory or can_store_memory_images(pool, sr)
        if is_suitable and can_access_sr(pool, host, sr) and not type_of(pool.srs[sr]).has_isos:
            return sr
    raise OperationNotAllowed(
        f"{pool.hosts[host].name_label} has no SR that can store {vdi.config.name_label}; create a "
        "directory SR there with `vmpool sr create`"
    )


def _history_key(vdi: Vdi, sr: SrRef) -> tuple[VdiRef, SrRef]:
    """Return a key that is the same for all versions of a disk that move to one SR."""
    return vdi.ref if vdi.snapshot_of == NULL_VDI else vdi.snapshot_of, sr


def _content_of(vdi: Vdi) -> VdiRef:
    """Return the image whose content the disk has: its backing image, if it is unmodified."""
    return vdi.parent if vdi.managed and vdi.is_pristine and vdi.parent != NULL_VDI else vdi.ref


def _can_be_base(pool: Pool, base: Vdi, vdi: Vdi) -> bool:
    """Return whether one host can send the changes from `base` to `vdi`. No disk can shrink."""
    fits = base.config.virtual_size <= vdi.config.virtual_size
    return fits and bool(hosts_with_access(pool, [base.config.SR, vdi.config.SR]))


def _transfer_bytes(pool: Pool, vdi: Vdi, base: Vdi | None) -> int:
    """Return the estimated size of a disk's changes since `base`, or else of all its data."""
    whole = allocated_bytes(pool, vdi)
    if base is None or not _can_be_base(pool, base, vdi):
        return whole
    if (common := common_layer(pool, vdi, base)) is None:
        return whole
    chains = (layers_of(pool, disk) for disk in (vdi, base))
    above = (layer for chain in chains for layer in chain[: chain.index(common)])
    return min(whole, sum(layer.physical_utilisation for layer in above))


def should_send_bases(pool: Pool, disks: Sequence[tuple[Vdi, SrRef]]) -> bool:
    """Return whether these disks of a guest reach their SRs sooner with `MovePlan.add_bases`.

    QEMU sends every hole of a disk whose backing images it must mirror too
    (docs/design/storage.md#sparse-disks). A thick SR would need the disk's full size twice.
    """
    if all(vdi.parent == NULL_VDI for vdi, _ in disks):
        return False
    data = sum(x.physical_utilisation for vdi, _ in disks for x in layers_of(pool, vdi)[1:])
    holes = sum(vdi.config.virtual_size for vdi, _ in disks) - data
    speedup = 1 if MIGRATION_RATE.value_in(pool.record.other_config) else HOLE_SPEEDUP
    return holes > HOLE_BYTES_TOLERATED + speedup * data and all(
        x.format == QCOW2 and type_of(pool.srs[sr]).has_files for x, sr in disks
    )


def successor_disk(context: Context, vdi: Vdi, sr: SrRef, number: int) -> NewDisk:
    """Return the plan for the disk in `sr` that replaces `vdi`; `number` is its index in the call."""
    disk = as_successor(copied_disk(context, vdi, sr, number), vdi)
    config = with_changes(disk.config, read_only=vdi.config.read_only)
    return with_changes(disk, config=config, job=inherited_job(vdi.job))


def assert_host_stays(pool: Pool, host: HostRef, steps: Iterable[MoveStep]) -> None:
    """Raise OperationNotAllowed if these steps fill a local SR of a host that is being removed.

    The removal has named its losses before, and would take the only copy of these disks along.
    """
    record = pool.hosts.get(host)
    if record is None or not pool.ejection_of(record.uuid):
        return
    if {disk.config.SR for disk in created_disks(tuple(steps))} & {*local_srs_of(pool, host)}:
        raise OperationNotAllowed(
            f"{record.name_label} is being removed from the pool; choose another host"
        )


class MovePlan:
    """The steps of a move or copy, while they are being planned.

    Attributes:
        copies: the new disk that will have the content of each original.
    """

    def __init__(self, pool: Pool, context: Context) -> None:
        self._pool, self._context = pool, context
        self.steps: list[MoveStep] = []
        self.copies: dict[VdiRef, VdiRef] = {}
        # The disk that receives each history, and the image whose content it has by then.
        self._receivers: dict[tuple[VdiRef, SrRef], tuple[NewDisk, Vdi]] = {}
        # The new snapshots, by their history, their content and their size.
        self._snapshots: dict[tuple[tuple[VdiRef, SrRef], VdiRef, int], VdiRef] = {}
        self._needed_bytes = Counter[SrRef]()
        self._disk_count = 0

    def add_copy(self, disk: NewDisk) -> None:
        """Plan `disk` as a full copy of its source."""
        source = self._pool.vdis[disk.source]
        self._send(source, self._create(disk), None)
        self.copies[source.ref] = disk.vdi

    def add_successor(self, vdi: Vdi, sr: SrRef) -> VdiRef:
        """Plan a full copy with the settings of `vdi`, which can take its place, and return it."""
        self._disk_count += 1
        self.add_copy(disk := successor_disk(self._context, vdi, sr, self._disk_count))
        return disk.vdi

    def add_version(self, vdi: Vdi, sr: SrRef) -> None:
        """Plan the copy that replaces `vdi`. A disk's snapshots must be added before the disk."""
        receiver = self._receive(vdi, vdi, sr)
        if vdi.snapshot_of == NULL_VDI:
            self.copies[vdi.ref] = receiver.vdi
            del self._receivers[_history_key(vdi, sr)]
        else:
            self.copies[vdi.ref] = self._snapshot(vdi, vdi, receiver)

    def add_bases(
        self, disks: Sequence[tuple[Vdi, SrRef]], *, is_sparse: bool
    ) -> dict[VdiRef, VdiRef]:
        """Plan snapshots with the content of these disks' backing images, and return them by image.

        A running guest then has to send only its top images, and shares the rest with the copies of
        its snapshots. A migration does that for all its disks or for none. The result is empty if a
        destination has no backing images. Without `is_sparse`, it is also empty if no snapshot of
        the disks moves.
        """
        pool = self._pool
        formats = (new_disk_format(pool, self._new_disk(vdi, sr)) for vdi, sr in disks)
        has_history = any(_history_key(vdi, sr) in self._receivers for vdi, sr in disks)
        if not (has_history or is_sparse) or any(each != QCOW2 for each in formats):
            return {}
        bases = {}
        for vdi, sr in disks:
            if (image := pool.vdis.get(vdi.parent)) is None:
                continue
            key = _history_key(vdi, sr), image.ref, vdi.config.virtual_size
            if key not in self._snapshots:
                receiver = self._resize(self._receive(vdi, image, sr), vdi.config.virtual_size)
                self._snapshots[key] = self._snapshot(vdi, image, receiver)
            bases[image.ref] = self._snapshots[key]
        return bases

    def accept(
        self,
        kind: VmOperation,
        host: HostRef,
        *,
        returns: str,
        vm: Vm | None = None,
        network: str = "",
    ) -> ev.MoveAccepted:
        """Return the event that accepts the planned steps, which `host` receives.

        Raises:
            SrFull: an SR has less free space than the estimated data.
            OperationNotAllowed: the host is being removed.
            XenApiError: a host lacks `network`, or else the pool's migration network.
        """
        assert_host_stays(self._pool, host, self.steps)
        for ref in dict.fromkeys(self._pool.vdis[vdi].config.SR for vdi in self.copies):
            sources = hosts_with_access(self._pool, [ref])
            if sources and host not in sources:
                migration_route(self._pool, sources[0], host, network)
        for ref, needed in self._needed_bytes.items():
            sr = self._pool.srs[ref]
            free = max(0, needed + unplanned_bytes(self._pool, sr, self._needed_bytes))
            if sr.physical_size and needed > free:
                raise SrFull(str(needed), str(free))
        return ev.MoveAccepted(
            task=self._context.task,
            task_uuid=self._context.task_uuid,
            name_label=self._context.label,
            identity=self._context.command_id,
            kind=kind,
            vm=vm.ref if vm else NULL_VM,
            power_state=vm.power_state if vm else PowerState.HALTED,
            host=host,
            steps=tuple(self.steps),
            copies=self.copies,
            returns=returns,
            network=network,
        )

    def _new_disk(self, vdi: Vdi, sr: SrRef) -> NewDisk:
        self._disk_count += 1  # The number 0 is that of the call's result.
        disk = copied_disk(self._context, vdi, sr, self._disk_count)
        name = f"{vdi.config.name_label or vdi.uuid}, moving"
        return with_changes(disk, config=with_changes(disk.config, name_label=name))

    def _receive(self, vdi: Vdi, image: Vdi, sr: SrRef) -> NewDisk:
        """Plan that the receiver of the history of `vdi` gets the content of `image`; return it."""
        key = _history_key(vdi, sr)
        receiver, base = self._receivers.get(key, (None, None))
        if receiver is None or base is None or not _can_be_base(self._pool, base, image):
            disk = self._new_disk(vdi, sr)
            config = with_changes(disk.config, virtual_size=image.config.virtual_size)
            current = self._pool.vdis.get(key[0])
            # The disk of a running guest gets another successor, from its live migration.
            successor = current if current and not self._is_written(current) else None
            receiver = self._create(as_successor(with_changes(disk, config=config), successor))
            base = None
        receiver = self._resize(receiver, image.config.virtual_size)
        if base is None or _content_of(base) != _content_of(image):
            self._send(image, receiver, base)
        self._receivers[key] = receiver, image
        return receiver

    def _is_written(self, vdi: Vdi) -> bool:
        vms = (self._pool.vms[vbd.config.VM] for vbd in users_of(self._pool, vdi))
        return any(vm.power_state is PowerState.RUNNING for vm in vms)

    def _create(self, disk: NewDisk) -> NewDisk:
        """Plan an empty disk in the format of a copy of `disk.source`, and return it."""
        sr = self._pool.srs[disk.config.SR]
        guard_new_disk(self._pool, sr)
        config = with_changes(
            disk.config,
            virtual_size=validate_disk_size(sr, disk.config.virtual_size),
            sm_config={**disk.config.sm_config, FORMAT_KEY: new_disk_format(self._pool, disk)},
        )
        empty = with_changes(disk, config=config, source=NULL_VDI, is_temporary=True)
        self.steps.append(CreateStep(disk=empty))
        return empty

    def _resize(self, disk: NewDisk, size: int) -> NewDisk:
        if size <= disk.config.virtual_size:
            return disk
        self.steps.append(ResizeStep(disk=disk.vdi, size=size))
        return with_changes(disk, config=with_changes(disk.config, virtual_size=size))

    def _send(self, source: Vdi, disk: NewDisk, base: Vdi | None) -> None:
        size, base_ref = _transfer_bytes(self._pool, source, base), base.ref if base else NULL_VDI
        self._needed_bytes[disk.config.SR] += size
        self.steps.append(
            SendStep(source=source.ref, disk=disk.vdi, base=base_ref, size_bytes=size)
        )

    def _snapshot(self, vdi: Vdi, image: Vdi, receiver: NewDisk) -> VdiRef:
        """Plan a snapshot of the receiver, which has the content of `image`, a version of `vdi`."""
        sr, size = receiver.config.SR, receiver.config.virtual_size
        disk = as_successor(self._new_disk(vdi, sr), vdi if vdi.is_a_snapshot else None)
        disk = with_changes(disk, config=receiver.config, source=receiver.vdi, is_temporary=True)
        self.steps.append(CreateStep(disk=as_snapshot(disk)))
        self._snapshots[_history_key(vdi, sr), _content_of(image), size] = disk.vdi
        return disk.vdi


def accept_copies(
    pool: Pool,
    context: Context,
    disks: Iterable[NewDisk],
    *,
    vm: Vm | None = None,
    clone: args.Clone | None = None,
) -> ev.MoveAccepted:
    """Return the event that accepts full copies of unused disks, for which no host has both SRs.

    With `clone`, the copies become the disks of that copy of `vm`. Otherwise there must be one disk,
    which the task returns.
    """
    plan, planned = MovePlan(pool, context), list(disks)
    for disk in planned:
        plan.add_copy(disk)
    host = choose_storage_host(pool, planned[0].config.SR, context)
    returns = clone.new_vm if clone else planned[0].vdi
    return with_changes(plan.accept(VmOperation.COPY, host, returns=returns, vm=vm), clone=clone)
