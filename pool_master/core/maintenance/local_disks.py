"""Plans the copies with which an evacuation moves disks off its host's local SRs.

Each copy is an ordinary VM.pool_migrate with the option MOVE_DISKS, or a VDI.pool_migrate. This
module only decides what must move, and to which host.

See docs/design/migration.md#evacuations.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import groupby
from typing import Final, NamedTuple

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration import disk_migration, pool_migration
from pool_master.core.migration.migration_plan import (
    MOVE_DISKS,
    plan_migration,
)
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.capacity.placement import HostRequirements, host_error, requirements_of
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.networks.migration_network import NETWORK
from pool_master.core.rules.sr_contents import (
    Content,
    ContentKind,
    contents_of,
    describe_content,
    describe_vm,
    is_working_snapshot,
    local_srs_of,
)
from pool_master.core.rules.storage.disks import (
    disks_of,
    hosts_with_sr,
    srs_of_vm,
    vbds_of_vdi,
    vdi_in,
    vms_of_vdi,
)
from pool_master.core.rules.storage.space import allocated_bytes
from pool_master.core.rules.storage.sr_choice import choose_srs, free_bytes, srs_for_disks
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.ejection import Ejection
from pool_master.core.state.evacuation import MovedDisks
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr, Vbd, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.move_plan import PlannedCopy, planned_copies
from shared.settings.definitions import EVACUATION_MOVES_DISKS
from shared.xenapi.enums import VbdType, VdiType
from shared.xenapi.errors import (
    NoHostsAvailable,
    OperationNotAllowed,
    OtherOperationInProgress,
    ReportedError,
    SrFull,
    VdiInUse,
    XenApiError,
)
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef, VdiRef, VmRef

# The pool recreates replicas and working snapshots, and ISOs are files of their library.
_STAYING: Final = (ContentKind.REPLICA, ContentKind.WORKING_SNAPSHOT, ContentKind.ISO)


class DiskCopy(NamedTuple):
    """The planned move of a VM with its snapshots, or of an unattached disk.

    Attributes:
        ref: the VM or VDI.
        host: the destination host.
        sizes: the estimated bytes that each destination SR receives.
    """

    ref: str
    host: HostRef
    sizes: Counter[SrRef]


def resolve_moved_disks(pool: Pool, host: HostRef, requested: MovedDisks) -> MovedDisks:
    """Replace DEFAULT by the choice of the host's removal, or else by the pool's setting."""
    if requested is not MovedDisks.DEFAULT:
        return requested
    if task := pool.ejection_of(pool.hosts[host].uuid):
        return pool.in_flight(Ejection)[task].moved_disks
    is_configured = EVACUATION_MOVES_DISKS.value_in(pool.record.other_config) == "on"
    return MovedDisks.RUNNING if is_configured else MovedDisks.NONE


def has_local_disks(pool: Pool, vm: Vm, local_srs: Sequence[SrRef]) -> bool:
    """Return whether a guest has disks in these SRs. A test VM is never worth a copy."""
    srs = srs_of_vm(pool, vm.ref, with_media=False) if local_srs else []
    return not is_test_vm(vm) and any(sr in local_srs for sr in srs)


def mover_of(pool: Pool, content: Content) -> str:
    """Return the VM or VDI whose move takes `content` along, or "" if no evacuation moves it."""
    if content.kind is ContentKind.DISK:
        # A list of changed blocks has no data to send, and is useless without its disk's history.
        has_data = pool.vdis[VdiRef(content.ref)].config.type is not VdiType.CBT_METADATA
        return content.ref if has_data else ""
    if content.kind in _STAYING:
        return ""
    vm = pool.vms[VmRef(content.ref)]
    owner = pool.vms.get(vm.snapshot_of, vm)
    stays = vm.replicates or is_working_snapshot(pool, vm) or source_of(owner) or is_test_vm(owner)
    return "" if stays else owner.ref


def stored_objects(pool: Pool, host: HostRef) -> list[str]:
    """Return the VMs and VDIs that must move to empty the host's local SRs, except its guests.

    A guest whose local disks all belong to its snapshots is listed once it has left the host.
    """
    refs = dict.fromkeys(mover_of(pool, x) for x in contents_of(pool, local_srs_of(pool, host)))
    guests = pool.residents_of(host)
    return [ref for ref in refs if ref and ref not in guests]


def drives_with_local_isos(pool: Pool, host: HostRef) -> list[Vbd]:
    """Return the CD drives with an ISO that only this host has, except in snapshots and replicas."""
    libraries = (sr for sr in local_srs_of(pool, host) if type_of(pool.srs[sr]).has_isos)
    isos = (VdiRef(ref) for sr in libraries for ref in pool.linked_refs("SR.VDIs", sr))
    drives = (x for iso in isos for x in vbds_of_vdi(pool, iso) if iso == x.config.VDI)
    owned = ((x, pool.vms[x.config.VM]) for x in drives if x.config.type is VbdType.CD)
    return [drive for drive, vm in owned if not (vm.is_a_snapshot or source_of(vm))]


class CopyPlanner:
    """Plans the copies out of `local_srs`, and counts their space together with `planned`."""

    def __init__(
        self,
        pool: Pool,
        local_srs: Sequence[SrRef],
        network: str = "",
        *,
        planned: Iterable[DiskCopy] = (),
    ) -> None:
        self._pool, self.local_srs, self._options = pool, local_srs, _options_of(network)
        self._planned = sum((copy.sizes for copy in planned), Counter[SrRef]())
        self._srs_of = cache(partial(srs_for_disks, pool))

    def add(self, ref: str, host: HostRef) -> DiskCopy:
        """Plan the move of a VM or VDI to `host`, or raise the XenAPI error that prevents it.

        An operation in flight is not an error, because the evacuation waits for it.
        """
        pool, sizes = self._pool, Counter[SrRef]()
        if vdi := pool.vdis.get(VdiRef(ref)):
            target = choose_srs(pool, [vdi], host)[vdi.ref]
            with suppress(OtherOperationInProgress):
                disk_migration.pool_migrate(pool, disk_migration.DRY_RUN, vdi, pool.srs[target])
            sizes[target] = _size_of_copy(pool, vdi, target, allocated_bytes(pool, vdi))
        else:
            for copy in self._copies_of(pool.vms[VmRef(ref)], host):
                sizes[copy.sr] += _size_of_copy(pool, copy.vdi, copy.sr, copy.size_bytes)
        for sr, size in ((pool.srs[sr], size) for sr, size in sizes.items()):
            others = Counter({ref: x for ref, x in sizes.items() if ref != sr.ref})
            if sr.physical_size and size > (free := self._free_bytes(sr, others)):
                raise SrFull(str(size), str(free))
        self._planned.update(sizes)
        return DiskCopy(ref, host, sizes)

    def _copies_of(self, vm: Vm, host: HostRef) -> list[PlannedCopy]:
        pool = self._pool
        vdi_map = plan_migration(pool, vm, host).vdi_map
        if not (copies := planned_copies(pool, vm, host, vdi_map)):
            raise OperationNotAllowed(
                f"{vm.config.name_label} has a CD, or a snapshot with a missing or added disk, that "
                "cannot move with it; eject the CD, or delete the snapshot"
            )
        if not vm.current_operations:
            try:
                pool_migration.assert_can_move(pool, vm, host, self._options)
            except VdiInUse:
                _assert_not_shared(pool, vm, vdi_map)
                raise
        return copies

    def _free_bytes(self, sr: Sr, also_planned: Counter[SrRef] | None = None) -> int:
        planned = self._planned + also_planned if also_planned else self._planned
        return max(0, free_bytes(self._pool, sr, planned))

    def hosts_with_space(self, ref: str, hosts: Iterable[HostRef]) -> list[HostRef]:
        """Return the hosts whose SRs together may have space for a VM's local disks, or for a VDI.

        This is much faster than trying each host with `add`.
        """
        pool, vm = self._pool, self._pool.vms.get(VmRef(ref))
        disks = [vdi_in(pool, x) for x in disks_of(pool, vm)] if vm else [pool.vdis[VdiRef(ref)]]
        needed = sum(allocated_bytes(pool, x) for x in disks if x.config.SR in self.local_srs)
        return [
            host
            for host in hosts
            if sum(self._free_bytes(x) if x.physical_size else needed for x in self._srs_of(host))
            >= needed
        ]

    def add_stored(
        self, ref: str, others: Sequence[HostRef], tried: Sequence[HostRef] = ()
    ) -> DiskCopy:
        """Plan the move of one of `stored_objects` to the best of the hosts `others`.

        The hosts in `tried` come last.

        Raises:
            XenApiError: the error of the best host, if no host can receive the object.
        """
        vm, errors = self._pool.vms.get(VmRef(ref)), list[XenApiError]()
        if vm is not None and vm.resident_on != NULL_HOST:
            others = [vm.resident_on]
        with_space: list[HostRef] | None = None
        for host in self._best_first(vm, others, tried):
            try:
                if with_space is None or host in with_space:
                    return self.add(ref, host)
            except XenApiError as error:
                errors.append(error)
                with_space = with_space or self.hosts_with_space(ref, others)
                if not with_space:
                    break
        raise errors[0] if errors else ReportedError(NoHostsAvailable.code, ref)

    def _best_first(
        self, vm: Vm | None, hosts: Sequence[HostRef], tried: Sequence[HostRef]
    ) -> Iterator[HostRef]:
        """Prefer a host that has the VM's other disks, could run the VM, and has the most space."""
        pool = self._pool
        needs = requirements_without(pool, vm, self.local_srs) if vm else None
        with_srs = [hosts_with_sr(pool, sr) for sr in needs.srs] if needs else []

        def rank(host: HostRef) -> tuple[bool, int]:
            return host in tried, sum(host not in each for each in with_srs)

        def free(host: HostRef) -> int:
            return max((self._free_bytes(x) for x in self._srs_of(host) if not x.shared), default=0)

        for _, peers in groupby(sorted(hosts, key=lambda x: (rank(x), -free(x))), key=rank):
            unsuitable = []
            for host in peers:
                if needs and host_error(pool, needs, host, is_memory_counted=False):
                    unsuitable.append(host)
                else:
                    yield host
            yield from unsuitable


def _assert_not_shared(pool: Pool, vm: Vm, disks: Iterable[VdiRef]) -> None:
    """Raise OperationNotAllowed, with the names of both VMs, if another VM has one of the disks."""
    for vdi in (pool.vdis[ref] for ref in disks):
        for other in (pool.vms[ref] for ref in sorted(vms_of_vdi(pool, vdi.ref))):
            if vm.ref not in {other.ref, other.snapshot_of}:
                raise OperationNotAllowed(
                    f"{describe_vm(pool, vm)} shares the local disk {vdi.config.name_label} with "
                    f"{describe_vm(pool, other)}; detach it with `vmpool vm detach-disk "
                    f"{other.uuid} {vdi.uuid}`, and attach it again after both have moved"
                )


def _size_of_copy(pool: Pool, vdi: Vdi, target: SrRef, data_bytes: int) -> int:
    """Return the disk's whole size if either SR is thick, and otherwise the estimate of its data."""
    is_thick = any(type_of(pool.srs[sr]).is_thick for sr in (vdi.config.SR, target))
    return vdi.config.virtual_size if is_thick else data_bytes


def requirements_without(pool: Pool, vm: Vm, srs: Sequence[SrRef]) -> HostRequirements:
    """Return the VM's requirements for a host, apart from its TPM and its disks in these SRs."""
    others = [sr for sr in srs_of_vm(pool, vm.ref, with_media=False) if sr not in srs]
    return requirements_of(pool, with_changes(vm, VTPMs=()), srs=others)


def accept_copy(pool: Pool, context: Context, copy: DiskCopy, network: str) -> list[ev.Event]:
    """Return the events that accept a planned copy under the task of `context`."""
    if vdi := pool.vdis.get(VdiRef(copy.ref)):
        (sr,) = copy.sizes
        context = replace(context, label="VDI.pool_migrate")
        return disk_migration.pool_migrate(pool, context, vdi, pool.srs[sr])
    vm, context = pool.vms[VmRef(copy.ref)], replace(context, label="VM.pool_migrate")
    return pool_migration.pool_migrate(
        pool, context, vm, pool.hosts[copy.host], _options_of(network)
    )


def _options_of(network: str) -> dict[str, str]:
    return {MOVE_DISKS: "true", **({NETWORK: network} if network else {})}


def describe_object(pool: Pool, ref: str) -> str:
    """Return a phrase that names a VM or an unattached disk."""
    kind = ContentKind.DISK if ref in pool.vdis else ContentKind.VM
    return describe_content(pool, Content(kind, ref))["text"]
