"""Changes the backing chains of a running domain: live snapshots, merges and mirrors.

Problem: a snapshot adds an overlay to each disk, and a merge removes an image from a chain. Both
happen while the guest writes, and the agent may restart at any point.

Mechanism: an overlay is an empty image that already exists. If a snapshot includes the memory,
libvirt keeps the guest running until little memory is left to save. A merge is a block commit or a
block pull. It preserves relative backing file names, which libvirt knows only if it has read them
from the images. The conventions of actions.py apply.

Safety: libvirt switches all disks to their overlays atomically, and the saved memory is from the
same instant. Each step inspects the domain first, so it can be repeated. A merge is refused if the
guest's chain differs from the one in the command, and an aborted merge leaves all images valid.
"""

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree
import libvirt
import libvirt_qemu
import structlog

from host_agent.core.domains.images_xml import source_kind, source_path
from host_agent.core.domains.metadata_cache import current_caches, with_metadata_caches
from host_agent.core.domains.xml import (
    METADATA_KEY,
    METADATA_NAMESPACE,
    metadata_with,
    read_disks,
)
from host_agent.shell.libvirt.apparmor import allow_commit, protect_backing_images
from host_agent.shell.libvirt.device_nodes import reset_device_nodes
from host_agent.shell.libvirt.disk_copy_jobs import (
    abort_copies,
    abort_mirror,
    begin_copies,
    begin_mirror,
    begin_network_copy,
    copy_progress,
    mirror_progress,
    network_copy_progress,
)
from host_agent.shell.libvirt.jobs import CHECKPOINT, OPERATION, current_job
from host_agent.shell.libvirt.merge_jobs import abort_merge_jobs, abort_merges, merge_job
from host_agent.shell.libvirt.saved_domains import is_image_of
from host_agent.shell.ports.hypervisor import (
    AbortJob,
    CopyDisks,
    DiskJob,
    GrowDisk,
    MergeDisk,
    MirrorDisk,
)
from shared.images.chains import read_virtual_size
from shared.protocol.storage import DiskConfig
from shared.storage.disk_images import QCOW2
from shared.xenapi.errors import OperationNotAllowed, SrBackendFailure, XenApiError

_LIVE: Final = 1
_METADATA_ELEMENT: Final = 2
_POLL_INTERVAL_S: Final = 0.5
_DISKS_ONLY: Final = libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_DISK_ONLY
_FLAGS: Final = (
    _DISKS_ONLY
    | libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_REUSE_EXT
    | libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_ATOMIC
    | libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA
)
# With these options, writing zeros deallocates blocks. Before QEMU 10, a merge would otherwise fill
# all blocks that the guest has trimmed.
_BACKING_OPTIONS: Final = {
    "read-only": True,
    "cache": {"direct": True, "no-flush": False},
    "discard": "unmap",
    "detect-zeroes": "unmap",
}

log = structlog.get_logger(__name__)


def overlays_xml(
    overlays: tuple[DiskConfig, ...], domain_xml: str, memory: Path | None = None
) -> str:
    """Return the XML of an external snapshot into `overlays`, and optionally into `memory`.

    The domain's disks without an overlay are excluded from the snapshot.
    """
    snapshot = Element("domainsnapshot")
    if memory is not None:
        SubElement(snapshot, "memory", snapshot="external", file=str(memory))
    disks = SubElement(snapshot, "disks")
    by_device = {overlay.device: overlay for overlay in overlays}
    for device in (each.device for each in read_disks(domain_xml)):
        overlay = by_device.get(device)
        disk = SubElement(disks, "disk", name=device, snapshot="external" if overlay else "no")
        if overlay is not None:
            kind, attribute = source_kind(overlay.source)
            disk.set("type", kind)
            SubElement(disk, "driver", type=overlay.format)
            SubElement(disk, "source", {attribute: overlay.source})
    xml = tostring(snapshot, encoding="unicode")
    return with_metadata_caches(xml, read_virtual_size, domain_xml=domain_xml)


def use_overlays(domain: Any, overlays: tuple[DiskConfig, ...], memory: Path | None) -> None:
    """Switch the domain's disks to `overlays`, and save its memory to `memory` if given.

    Running merges are aborted first, and the overlays are recorded in the domain's metadata. A
    repeated call takes no second snapshot.

    Raises:
        OperationNotAllowed: the domain lacks one of the disks.
        SrBackendFailure: the domain already uses the overlays, but its memory was not saved.
    """
    while current_job(domain).get(OPERATION) == CHECKPOINT:
        time.sleep(_POLL_INTERVAL_S)  # A previous agent started this snapshot.
    xml = domain.XMLDesc(0)
    sources = {disk.device: disk.source for disk in read_disks(xml)}
    if missing := [disk.device for disk in overlays if disk.device not in sources]:
        raise OperationNotAllowed(f"the guest has no disk {missing[0]}")
    reset_device_nodes(domain, (x.source for x in overlays if x.source != sources[x.device]))
    if memory is not None:
        _snapshot_with_memory(domain, overlays, memory)
    elif not _uses_all_overlays(xml, overlays):
        abort_merges(domain)
        domain.snapshotCreateXML(overlays_xml(overlays, xml), _FLAGS)
    for disk in overlays:
        record_disk_in_metadata(domain, domain.XMLDesc(0), disk)
    protect_backing_images(domain)


def restore_caches(domain: Any, overlays: tuple[DiskConfig, ...]) -> None:
    """Restore the metadata caches that the images below `overlays` lost in `use_overlays`."""
    for disk in overlays:
        _keep_cache(domain, disk.device, 0)


@contextlib.contextmanager
def _logging_cache_errors() -> Iterator[None]:
    """Log a failure to size a cache, which must not fail a completed snapshot or resize."""
    try:
        yield
    except (OSError, XenApiError, libvirt.libvirtError) as error:
        log.warning("metadata_cache.not_sized", why=str(error))


@_logging_cache_errors()
def _keep_cache(domain: Any, device: str, depth: int) -> None:
    """Give a backing image its metadata cache in a form that lasts. The uppermost has `depth` 0.

    libvirt passes the size as `cache-size`, which QEMU forgets whenever it makes an image read-only
    or writable. QEMU keeps `l2-cache-size`.
    """
    xml = domain.XMLDesc(0)
    caches = current_caches(xml, device, read_virtual_size)
    indexes = [*backing_indexes(xml, device).values()][depth:]
    if indexes and indexes[0] in caches:
        _reopen(domain, indexes, _BACKING_OPTIONS, caches=caches)


def _snapshot_with_memory(domain: Any, overlays: tuple[DiskConfig, ...], memory: Path) -> None:
    """Take a live snapshot of disks and memory, unless the memory image is already complete.

    Running merges are aborted first.

    Raises:
        SrBackendFailure: the domain already uses the overlays, but its memory was not saved.
    """
    with contextlib.suppress(libvirt.libvirtError):
        if is_image_of(domain.connect(), memory, domain.UUIDString()):
            return
    xml = domain.XMLDesc(0)
    if overlays and _uses_all_overlays(xml, overlays):
        raise SrBackendFailure("", "", "the guest's memory was not saved")
    abort_merges(domain)
    flags = _FLAGS | libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_LIVE
    domain.snapshotCreateXML(overlays_xml(overlays, xml, memory), flags & ~_DISKS_ONLY)


def _uses_all_overlays(xml: str, overlays: tuple[DiskConfig, ...]) -> bool:
    sources = {disk.device: disk.source for disk in read_disks(xml)}
    return all(sources[disk.device] == disk.source for disk in overlays)


def use_mirror(domain: Any, disk: DiskConfig) -> None:
    """Switch a paused domain to the mirror `disk` (pivot). A failure aborts the mirror job.

    Running merges are aborted first. The new disk is recorded in the domain's metadata, also if the
    domain already uses it.
    """
    sources = {seen.device: seen.source for seen in read_disks(domain.XMLDesc(0))}
    if sources[disk.device] != disk.source:
        abort_merge_jobs(domain)
        try:
            domain.blockJobAbort(disk.device, libvirt.VIR_DOMAIN_BLOCK_JOB_ABORT_PIVOT)
        except libvirt.libvirtError:
            abort_mirror(domain, disk)
            raise
    record_disk_in_metadata(domain, domain.XMLDesc(0), disk)


def record_disk_in_metadata(domain: Any, xml: str, disk: DiskConfig) -> None:
    """Add or update the disk in the running domain's metadata.

    Migrations and memory images rely on the metadata. `xml` is the domain's current XML.
    """
    metadata = metadata_with(xml, disk)
    if metadata:
        domain.setMetadata(_METADATA_ELEMENT, metadata, METADATA_KEY, METADATA_NAMESPACE, _LIVE)


@dataclass(frozen=True, slots=True)
class JobSteps:
    """The functions that begin, poll and abort a disk job, each called with the domain.

    `progress` returns a value from 0 to 1, where 1 means success.
    """

    begin: Callable[[Any], None]
    progress: Callable[[Any], float]
    abort: Callable[[Any], None]


def job_steps(job: DiskJob) -> JobSteps:
    """Return the functions that begin, poll and abort `job`."""
    if isinstance(job, CopyDisks) and any(target.network_access for target in job.targets):
        (disk,) = job.targets  # Only VDI.copy has such a target: snapshots and clones are linked.
        return JobSteps(
            partial(begin_network_copy, disk=disk),
            partial(network_copy_progress, disk=disk),
            partial(abort_mirror, disk=disk),
        )
    if isinstance(job, CopyDisks):
        return JobSteps(
            (lambda _: None) if job.has_begun else partial(begin_copies, targets=job.targets),
            (lambda _: 1.0) if job.only_begins else copy_progress,
            abort_copies,
        )
    if isinstance(job, MirrorDisk):
        return JobSteps(
            partial(begin_mirror, disk=job.disk),
            partial(mirror_progress, disk=job.disk),
            partial(abort_mirror, disk=job.disk),
        )
    if isinstance(job, AbortJob):
        return JobSteps(job_steps(job.job).abort, lambda _: 1.0, lambda _: None)
    if isinstance(job, GrowDisk):
        return JobSteps(partial(_grow, job=job), lambda _: 1.0, lambda _: None)
    return JobSteps(partial(_begin_merge, job=job), partial(_merge_progress, job=job), abort_merges)


def _grow(domain: Any, job: GrowDisk) -> None:
    """Grow a disk of the running domain to `job.size` bytes, unless it is already that large.

    Running merges are aborted first.

    Raises:
        OperationNotAllowed: the domain has no disk `job.device`.
    """
    if job.device not in {disk.device for disk in read_disks(domain.XMLDesc(0))}:
        raise OperationNotAllowed(f"the guest has no disk {job.device}")
    abort_merges(domain)
    if domain.blockInfo(job.device)[0] < job.size:
        domain.blockResize(job.device, job.size, libvirt.VIR_DOMAIN_BLOCK_RESIZE_BYTES)
    _resize_cache(domain, job.device)


@_logging_cache_errors()
def _resize_cache(domain: Any, device: str) -> None:
    """Adapt the metadata cache of a disk's active image to the size of the disk."""
    xml = domain.XMLDesc(0)
    disk, caches = _disk_element(xml, device), current_caches(xml, device, read_virtual_size)
    if caches and (index := int(disk.find("source").get("index"))) in caches:
        driver = disk.find("driver")
        mode = driver.get("cache")  # An adopted disk can have any mode.
        options = {
            "read-only": False,
            "cache": {"direct": mode in {"none", "directsync"}, "no-flush": mode == "unsafe"},
            "discard": driver.get("discard", "ignore"),
            "detect-zeroes": driver.get("detect_zeroes", "off"),
        }
        _reopen(domain, [index, *backing_indexes(xml, device).values()], options, caches=caches)


def backing_indexes(xml: str, device: str) -> dict[str, int]:
    """Return libvirt's index for each backing image of a disk, by file name, top first.

    The active image is not included.

    Raises:
        OperationNotAllowed: the domain has no disk `device`.
    """
    return {path.name: index for path, index in _backing_images(xml, device).items()}


def _disk_element(xml: str, device: str) -> Any:
    disks = defusedxml.ElementTree.fromstring(xml).iterfind("devices/disk")
    disk = next((each for each in disks if each.find("target").get("dev") == device), None)
    if disk is None:
        raise OperationNotAllowed(f"the guest has no disk {device}")
    return disk


def _backing_images(xml: str, device: str) -> dict[Path, int]:
    disk = _disk_element(xml, device)
    chain: dict[Path, int] = {}
    while (disk := disk.find("backingStore")) is not None:
        source = disk.find("source")
        if source is not None:
            chain[Path(source_path(source))] = int(disk.get("index", "0"))
    return chain


def _begin_merge(domain: Any, job: MergeDisk) -> None:
    """Start a block pull or commit, unless the merge is running or has already finished.

    Raises:
        OperationNotAllowed: the disk is missing, or its chain does not match `job`.
    """
    xml = domain.XMLDesc(0)
    chain = backing_indexes(xml, job.device)
    if job.top not in chain or merge_job(domain, job.device):
        return  # A previous agent started this merge.
    names = [*chain, ""]
    if names[names.index(job.top) + 1] != job.base or (job.is_pull and names[0] != job.top):
        raise OperationNotAllowed(
            f"the position of {job.top} in the guest's disk chain differs from the event log; "
            "restart the VM"
        )
    abort_merges(domain)  # The merge of another disk can outlive its failed command.
    top = f"{job.device}[{chain[job.top]}]"
    base = f"{job.device}[{chain[job.base]}]" if job.base else None
    if job.is_pull:
        flags = libvirt.VIR_DOMAIN_BLOCK_REBASE_RELATIVE if base else 0
        domain.blockRebase(job.device, base, 0, flags)
        return
    indexes = [chain[name] for name in names[names.index(job.base) : -1]]
    _reopen(
        domain, indexes, _BACKING_OPTIONS, caches=current_caches(xml, job.device, read_virtual_size)
    )
    # QEMU also writes the new backing file name into the image above `top`.
    if depth := names.index(job.top):
        _keep_cache(domain, job.device, depth - 1)
    changed = (job.base, *names[:depth][-1:])
    allow_commit(domain, (str(x) for x in _backing_images(xml, job.device) if x.name in changed))
    domain.blockCommit(job.device, base, top, 0, libvirt.VIR_DOMAIN_BLOCK_COMMIT_RELATIVE)


def _reopen(
    domain: Any, indexes: list[int], options: Mapping[str, object], *, caches: Mapping[int, int]
) -> None:
    """Reopen an image with `options` and its size in `caches`. QEMU resets all other options.

    `indexes` are libvirt's indexes of the image and of its backing images, top first. If QEMU
    refuses, that is only logged.
    """
    image, *backing = indexes
    node = {
        "node-name": f"libvirt-{image}-format",
        "driver": QCOW2,
        "file": f"libvirt-{image}-storage",
        "backing": f"libvirt-{backing[0]}-format" if backing else None,
        **options,
        **({"l2-cache-size": caches[image]} if caches.get(image) else {}),
    }
    command = {"execute": "blockdev-reopen", "arguments": {"options": [node]}}
    response = json.loads(libvirt_qemu.qemuMonitorCommand(domain, json.dumps(command), 0))
    if "error" in response:
        log.warning("image.reopen_failed", domain=domain.name(), why=response["error"].get("desc"))


def _merge_progress(domain: Any, job: MergeDisk) -> float:
    """Return a merge's progress from 0 to 1, or raise SrBackendFailure if it was interrupted.

    The result is 1 only when the job has ended. After a pull, the disk is flushed first.
    """
    if info := merge_job(domain, job.device):
        return min(0.99, info["cur"] / info["end"]) if info.get("end") else 0.0
    if job.top in backing_indexes(domain.XMLDesc(0), job.device):
        raise SrBackendFailure("", "", "the merge was interrupted")
    if job.is_pull:
        _flush(domain, job.device)
    return 1.0


def _flush(domain: Any, device: str) -> None:
    """Flush the active image of a disk, which QEMU does not do at the end of a stream job."""
    disk = _disk_element(domain.XMLDesc(0), device)
    command = f"qemu-io libvirt-{disk.find('source').get('index')}-format flush"
    libvirt_qemu.qemuMonitorCommand(
        domain, command, libvirt_qemu.VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP
    )
