"""Checks the disks and suspend images on the hosts' storage against the event log (I17).

- No disk has two writers.
- After recovery, each SR contains exactly the disks in the event log, and their base images.
  Only the unused overlay that a restore finds on a guest's open image may lose its base.
- A suspend image exists as long as its VM is suspended, and is never resumed twice.
- No guest starts during an offline merge, or with a partially imported disk. The event log must
  list such a disk as missing.
- After all faults have ended, no disk chain contains an unnecessary image.
"""

from collections import Counter, defaultdict
from contextlib import suppress
from typing import Final

from host_agent.shell.simulated.fabric_store import SimulatedDomain
from host_agent.shell.simulated.storage import (
    CAPTURED,
    MARKER,
    SimulatedDisk,
    disk_key,
    marker_uuid,
    read_content,
)
from pool_master.core.ha.planner import ALIVE
from pool_master.core.log import events as ev
from pool_master.core.log.restore_events import VdisVerified
from pool_master.core.log.storage_events import VdiCreated
from pool_master.core.rules.image_candidates import guests_with_images
from pool_master.core.rules.storage.disks import children_of, layers_of, vbds_of_vdi
from pool_master.core.rules.storage.merges import merges_in_flight
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.storage import StorageOperationRecord, StorageTask, Vdi
from shared.protocol.codec import decode
from shared.xenapi.enums import PowerState, VbdMode
from shared.xenapi.errors import VdiMissing
from shared.xenapi.refs import NULL_VDI, TaskRef, VdiRef, VmRef
from vmpool.simulator.checks.contracts import is_executing
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.memory.images import is_partial
from vmpool.simulator.world.cluster import Cluster

ONE_DISK_WRITER: Final = "17 A disk has one writer"


class DiskChecks:
    """Checks I17 in one cluster, and reports violations to its `Checks`."""

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster = cluster
        self._checks = checks
        # The hosts and the writable disks of each VM's guests, by the VM's UUID.
        self._writable_disks: dict[str, tuple[tuple[str, str], ...]] = {}
        # The suspend image from which each domain was resumed, and the incarnation that ran from
        # each image.
        self._resumed_from: dict[tuple[str, int], str] = {}
        self._incarnation_by_image: dict[str, int] = {}
        # The storage keys of the images that a restore has found on top of a guest's open image.
        self._unused_overlays: set[str] = set()
        self._next_on_changed, self._next_on_started = (
            cluster.store.on_changed,
            cluster.store.on_started,
        )
        cluster.store.on_changed = self._on_domains_changed
        cluster.store.on_started = self._on_domain_started
        cluster.store.on_restored = self._on_domain_restored
        checks.listeners.append(self._on_event)

    def _on_event(self, recorded: ev.RecordedEvent) -> None:
        if isinstance(recorded.event, VdisVerified) and recorded.actor.kind is ev.ActorKind.USER:
            stored, vdis = self._cluster.storage, self._checks.pool.vdis
            names = {vdis[ref].location for ref in recorded.event.vdis}
            chosen = [x for x in stored if x.partition("|")[2] in names and self._is_partial(x)]
            self._checks.chosen_imports |= {read_content(stored, key) for key in chosen}
        if isinstance(recorded.event, VdiCreated) and recorded.event.is_found:
            self._unused_overlays |= self._overlays_on_open_images(recorded.event.location)

    def _overlays_on_open_images(self, name: str) -> set[str]:
        """Return the keys of the images `name` whose backing file is a guest's top image.

        An interrupted snapshot leaves such an overlay. It never had valid content, because the
        guest continues to write to its backing file.
        """
        opened = {
            x for disks in guests_with_images(self._checks.pool).values() for x in disks.values()
        }
        return {
            key
            for key, data in self._cluster.storage.items()
            if key.partition("|")[2] == name and decode(data, SimulatedDisk).backing in opened
        }

    def _on_domains_changed(self, vms: list[str]) -> None:
        self._next_on_changed(vms)
        store = self._cluster.store
        for vm_uuid in vms:
            disks = [
                (host, disk.source)
                for host, domain in store.find(vm_uuid)
                if domain.config.disks and is_executing(domain)
                for disk in domain.config.disks
                if not (disk.read_only or disk.is_sharable)
            ]
            if disks:
                self._writable_disks[vm_uuid] = tuple(disks)
                self._check_single_writer(vm_uuid)
            else:
                self._writable_disks.pop(vm_uuid, None)

    def _check_single_writer(self, vm_uuid: str) -> None:
        """Check the VM's disks. The guests of a frozen host are checked when it resumes."""
        frozen = self._cluster.store.frozen
        own = {disk for host, disk in self._writable_disks[vm_uuid] if host not in frozen}
        for other, disks in self._writable_disks.items():
            both = [disk for host, disk in disks if disk in own and host not in frozen]
            if other != vm_uuid and both:
                self._checks.fail(ONE_DISK_WRITER, f"{vm_uuid} and {other} both write to {both}")

    # --- starts and suspend images

    def _on_domain_restored(self, image: str, domain: SimulatedDomain) -> None:
        self._resumed_from[domain.config.vm_uuid, domain.config.incarnation] = image

    def _on_domain_started(self, host: str, domain: SimulatedDomain) -> None:
        self._next_on_started(host, domain)
        self._check_not_merging(domain)
        for disk in domain.config.disks:
            if self._is_partial(disk_key(host, disk)):
                text = (
                    f"{domain.config.vm_uuid} starts with the partially imported disk {disk.source}"
                )
                self._checks.fail(ONE_DISK_WRITER, text)
        incarnation = domain.config.incarnation
        image = self._resumed_from.get((domain.config.vm_uuid, incarnation))
        if (
            image is not None
            and self._incarnation_by_image.setdefault(image, incarnation) != incarnation
        ):
            before = self._incarnation_by_image[image]
            text = f"{image} was resumed as incarnation {before}, and again as {incarnation}"
            self._checks.fail(ONE_DISK_WRITER, text)

    # --- recovery

    def recovery_problems(self) -> list[str]:
        """Describe each difference between the storage and the event log.

        Missing suspend images, missing base images and overdue merges are also reported.
        """
        pool, stored = self._checks.pool, self._keys_in_known_srs()
        # The capture of a host that has died stays until its disk's next snapshot
        # (docs/design/storage.md#ceph).
        present = {key.partition("|")[2] for key in stored if not key.endswith(CAPTURED)} - {MARKER}
        known = {vdi.location for vdi in pool.vdis.values() if not vdi.missing}
        partial = {key.partition("|")[2] for key in stored if self._is_partial(key)}
        unusable = {vdi.location for vdi in pool.vdis.values() if vdi.is_incomplete}
        leftovers = [
            vdi.location
            for vdi in pool.vdis.values()
            if vdi.managed and not vdi.config.name_label
            if type_of(pool.srs.get(vdi.config.SR)).needs_fencing
        ]
        suspended = [vm for vm in pool.vms.values() if vm.power_state is PowerState.SUSPENDED]
        lost = [vm.uuid for vm in suspended if vm.suspend_VDI not in {NULL_VDI, *pool.vdis}]
        return [
            *(
                f"the disk {name} is on the storage, but not in the event log"
                for name in sorted(present - known - unusable)
            ),
            *(
                f"the disk {name} is in the event log, but not on the storage"
                for name in sorted(known - present)
            ),
            *(f"the disk {name} is not verified" for name in self._unverified_disks()),
            *(f"an interrupted operation has left the volume {name}" for name in leftovers),
            *(f"the suspend image of {vm_uuid} is missing" for vm_uuid in lost),
            *(f"the base image of {name} is missing" for name in self._images_without_base()),
            *(f"the chain of {name} has an unnecessary image" for name in self._unmerged_chains()),
            *(
                f"the disk {name} is partially imported, but logged as complete"
                for name in partial & known
            ),
        ]

    def _keys_in_known_srs(self) -> list[str]:
        """Return all storage keys, except those in SRs that are newer than a restored backup."""
        stored = self._cluster.storage
        if not self._checks.is_restored:
            return list(stored)
        known = {"", *(sr.uuid for sr in self._checks.pool.srs.values())}
        markers = {x: stored.get(f"{x.partition('|')[0]}|{MARKER}") for x in stored}
        return [key for key, marker in markers.items() if marker_uuid(marker) in known]

    def _unverified_disks(self) -> list[str]:
        """Return the disks that a restore still blocks, except those of guests without a VM."""
        pool, store = self._checks.pool, self._cluster.store
        configs = (x.config for host in store.hosts() for x in store.domains(host))
        held = {y.location for x in configs if not pool.vm_of_uuid(x.vm_uuid) for y in x.disks}
        return [
            x.location for x in pool.vdis.values() if x.is_unverified and x.location not in held
        ]

    def merge_tasks(self) -> set[TaskRef]:
        """Return the tasks of all image merges that are in progress."""
        return {merge.task for merge in merges_in_flight(self._checks.pool)}

    def _unmerged_chains(self) -> list[str]:
        """Return the disks whose chains contain an image that should have been merged.

        That is an image with only one child, at least two levels below the disk. Images of a
        missing disk and images with several users are exempt. So are images that a running guest
        shares with another VM, because the guest may not write to them.
        """
        pool = self._checks.pool
        chains = [layers_of(pool, disk) for disk in pool.vdis.values() if disk.managed]
        # A merge waits while a disk is incomplete, or while the image is in use through more than
        # one disk.
        unusable = (chain for chain in chains if chain[0].missing or chain[0].is_unverified)
        blocked = {x.ref for chain in unusable for x in chain}
        users = Counter(x.ref for chain in chains for x in chain * self._count_users(chain[0]))
        owners = defaultdict[VdiRef, set[VmRef]](set)
        for chain in chains:
            for image in chain:
                owners[image.ref] |= self._owners_of(chain[0])
        blocked |= {ref for ref, vms in owners.items() if users[ref] and len(vms) > 1}
        return [
            chain[0].location
            for chain in chains
            for image in chain[2:]
            if len(children_of(pool, image.ref)) == 1
            and image.ref not in blocked
            and users[image.ref] <= 1
        ]

    def _owners_of(self, disk: Vdi) -> set[VmRef]:
        """Return the VMs that have the disk. A snapshot counts as the VM from which it was taken."""
        pool = self._checks.pool
        vms = (pool.vms[vbd.config.VM] for vbd in vbds_of_vdi(pool, disk.ref))
        return {pool.vms.get(vm.snapshot_of, vm).ref for vm in vms}

    def _count_users(self, disk: Vdi) -> int:
        """Count the VBDs that connect the disk to running or paused VMs.

        An unplugged or read-only VBD counts twice, because it is enough to postpone a merge.
        """
        pool = self._checks.pool
        vbds = vbds_of_vdi(pool, disk.ref)
        alive = [vbd for vbd in vbds if pool.vms[vbd.config.VM].power_state in ALIVE]
        return sum(1 if x.currently_attached and x.config.mode is VbdMode.RW else 2 for x in alive)

    def _check_not_merging(self, domain: SimulatedDomain) -> None:
        """Report a violation if a guest starts with a disk that is being merged offline."""
        if self._checks.is_rewind_unnoticed:  # The log lacks the end of its merges.
            return
        pool = self._checks.pool
        names = {disk.source.rpartition("/")[2] for disk in domain.config.disks}
        for disk in pool.vdis.values():
            for task in disk.current_operations if disk.location in names else ():
                merge = pool.in_flight(StorageOperationRecord).get(task)
                if merge is not None and merge.kind is StorageTask.MERGE_AT_REST:
                    self._checks.fail(
                        ONE_DISK_WRITER, f"a guest starts during a merge of {disk.location}"
                    )

    def _is_partial(self, key: str) -> bool:
        """Return whether the image with this storage key was only partially written.

        The result is False if the image or one of its base images is missing, or if a user has
        chosen the image after a restore.
        """
        stored = self._cluster.storage
        if key.endswith(f"|{MARKER}"):
            return False
        # A missing image is reported by `_images_without_base`.
        with suppress(VdiMissing):
            content = read_content(stored, key)
            return is_partial(content) and content not in self._checks.chosen_imports
        return False

    def _images_without_base(self) -> list[str]:
        stored = self._cluster.storage
        broken = []
        for key, data in stored.items():
            location, _, name = key.partition("|")
            backing = "" if name == MARKER else decode(data, SimulatedDisk).backing
            if backing and f"{location}|{backing}" not in stored and not self._is_unused(key):
                broken.append(name)
        return broken

    def _is_unused(self, key: str) -> bool:
        """Return whether an image is an unused overlay that is still empty, childless and unusable.

        The pool does not link such an overlay to its base, so the base is deleted with its disk.
        """
        if key not in self._unused_overlays:
            return False
        stored, name = self._cluster.storage, key.partition("|")[2]
        images = {
            x: decode(stored[x], SimulatedDisk) for x in stored if not x.endswith(f"|{MARKER}")
        }
        has_data = bool(images[key].content) or any(x.backing == name for x in images.values())
        vdis = [x for x in self._checks.pool.vdis.values() if x.location == name]
        return not has_data and all(x.is_incomplete for x in vdis)
