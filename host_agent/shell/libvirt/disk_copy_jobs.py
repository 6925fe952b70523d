"""Block jobs that copy or mirror the disks of a running domain.

Problem: the guest keeps writing while its disks are copied, and the agent may restart during the
copy.

Mechanism: libvirt's backup job copies several disks as of the moment when it begins. A mirror job
copies one disk, and then keeps both images in sync until the domain switches to the mirror. Each
job has functions to begin it, to poll it and to abort it. The conventions of actions.py apply.

The backup job cannot write to a network disk. Such a copy is a mirror that is ended once it is in
sync. The guest's writes wait for that mirror, so it is consistent at whichever moment it ends.

Safety: the jobs only read the guest's disks, so a failure cannot damage them. A job continues
without the agent, and ends with the domain. A new agent restarts a backup job from scratch, and
takes over a running mirror job.
"""

import time
from typing import Any, Final
from xml.etree.ElementTree import Element, SubElement, tostring

import defusedxml.ElementTree
import libvirt

from host_agent.core.domains.images_xml import source_kind
from host_agent.core.domains.metadata_cache import with_metadata_caches
from host_agent.core.domains.xml import DomainEmulation, disk_source, disk_xml, read_disks
from host_agent.shell.libvirt.apparmor import allow_copy
from host_agent.shell.libvirt.device_nodes import reset_device_nodes
from host_agent.shell.libvirt.merge_jobs import abort_merges
from host_agent.shell.libvirt.process import ignoring
from shared.images.chains import read_virtual_size
from shared.protocol.storage import DiskConfig
from shared.xenapi.errors import OperationNotAllowed, SrBackendFailure

_ABORT_POLL_INTERVAL_S: Final = 0.1
_ABORT_POLLS_MAX: Final = 50


def backup_xml(targets: tuple[DiskConfig, ...], devices: list[str]) -> str:
    """Return the XML of a backup job that writes to `targets` and skips the other `devices`."""
    backup = Element("domainbackup", mode="push")
    disks = SubElement(backup, "disks")
    by_device = {target.device: target for target in targets}
    for device in devices:
        target = by_device.get(device)
        disk = SubElement(disks, "disk", name=device, backup="no" if target is None else "yes")
        if target is not None:
            kind, attribute = source_kind(target.source)
            disk.set("type", kind)
            SubElement(disk, "driver", type=target.format)
            SubElement(disk, "target", {attribute: target.source})
    return tostring(backup, encoding="unicode")


def begin_copies(domain: Any, targets: tuple[DiskConfig, ...]) -> None:
    """Start a backup job that copies disks into the existing images `targets`.

    A previous backup job and all merges are aborted first.

    Raises:
        OperationNotAllowed: the domain has no disk for one of the targets.
    """
    abort_copies(domain)
    abort_merges(domain)
    devices = [disk.device for disk in read_disks(domain.XMLDesc(0))]
    if missing := [target.device for target in targets if target.device not in devices]:
        raise OperationNotAllowed(f"the guest has no disk {missing[0]}")
    flags = libvirt.VIR_DOMAIN_BACKUP_BEGIN_REUSE_EXTERNAL
    allow_copy(domain, (target.source for target in targets))
    reset_device_nodes(domain, (target.source for target in targets))
    domain.backupBegin(backup_xml(targets, devices), None, flags)


def abort_copies(domain: Any) -> None:
    """Abort the domain's backup job, if any, and wait up to five seconds for it to end.

    Raises:
        SrBackendFailure: the job is still running.
    """
    for attempt in range(_ABORT_POLLS_MAX):
        if _running_backup_stats(domain) is None:
            return
        if attempt == 0:
            # The job may have just finished.
            with ignoring(libvirt.VIR_ERR_OPERATION_INVALID):
                domain.abortJob()
        time.sleep(_ABORT_POLL_INTERVAL_S)
    raise SrBackendFailure("", "", "the hypervisor has not stopped copying the guest's disks")


def copy_progress(domain: Any) -> float:
    """Return the backup job's progress from 0 to 1, where 1 means that it has succeeded.

    Raises:
        SrBackendFailure: the job has failed or was aborted.
    """
    if (stats := _running_backup_stats(domain)) is not None:
        total = stats.get("disk_total", 0)
        return min(0.99, stats.get("disk_processed", 0) / total) if total else 0.0
    flags = libvirt.VIR_DOMAIN_JOB_STATS_COMPLETED | libvirt.VIR_DOMAIN_JOB_STATS_KEEP_COMPLETED
    final_stats = domain.jobStats(flags)
    if final_stats.get("type") == libvirt.VIR_DOMAIN_JOB_COMPLETED and final_stats.get(
        "success", True
    ):
        return 1.0
    why = str(final_stats.get("errmsg", "the hypervisor has aborted the copy"))
    raise SrBackendFailure("", "", why)


def begin_network_copy(domain: Any, disk: DiskConfig) -> None:
    """Start copying the disk `disk.device` to the existing network disk `disk.source`."""
    begin_mirror(domain, disk, flags=libvirt.VIR_DOMAIN_BLOCK_COPY_SYNCHRONOUS_WRITES)


def network_copy_progress(domain: Any, disk: DiskConfig) -> float:
    """Return the progress as `mirror_progress` does, and end the job when that is 1."""
    if (progress := mirror_progress(domain, disk)) >= 1:
        abort_mirror(domain, disk)
    return progress


def begin_mirror(domain: Any, disk: DiskConfig, *, flags: int = 0) -> None:
    """Start mirroring the disk `disk.device` to the existing image `disk.source`.

    Running merges are aborted first, and so is a mirror to another image. No job is started if the
    disk still has a block job, or already uses that image.

    Raises:
        OperationNotAllowed: the domain has no disk `disk.device`.
    """
    sources = {seen.device: seen.source for seen in read_disks(domain.XMLDesc(0))}
    if disk.device not in sources:
        raise OperationNotAllowed(f"the guest has no disk {disk.device}")
    abort_merges(domain)
    mirror = _mirror_of(domain.XMLDesc(0), disk.device)
    if mirror is not None and disk_source(mirror.find("source")) != disk.source:
        abort_mirror(domain, disk)  # The pool has abandoned that job's command.
    if sources[disk.device] == disk.source or domain.blockJobInfo(disk.device, 0):
        return
    # Specify only the image and its format. libvirt takes all other settings from the existing
    # disk.
    target: Element = defusedxml.ElementTree.fromstring(
        disk_xml(disk, DomainEmulation(driver="qemu"))
    )
    for driver in target.findall("driver"):
        driver.attrib = {"type": disk.format}
    flags |= libvirt.VIR_DOMAIN_BLOCK_COPY_REUSE_EXT | libvirt.VIR_DOMAIN_BLOCK_COPY_TRANSIENT_JOB
    allow_copy(domain, [disk.source])
    reset_device_nodes(domain, [disk.source])
    definition = with_metadata_caches(
        tostring(target, encoding="unicode"),
        read_virtual_size,
        domain_xml=domain.XMLDesc(0),
        replaces=disk.device,
    )
    domain.blockCopy(disk.device, definition, {}, flags)


def mirror_progress(domain: Any, disk: DiskConfig) -> float:
    """Return a mirror job's progress from 0 to 1, where 1 means that the images are in sync.

    The result is also 1 if the domain has already switched to the mirror.

    Raises:
        SrBackendFailure: the job has failed or was aborted.
    """
    xml = domain.XMLDesc(0)
    if any(seen.device == disk.device and seen.source == disk.source for seen in read_disks(xml)):
        return 1.0
    info = domain.blockJobInfo(disk.device, 0)
    if not info:
        raise SrBackendFailure("", "", "the copy of the disk was interrupted")
    if (mirror := _mirror_of(xml, disk.device)) is not None and mirror.get("ready") == "yes":
        return 1.0
    return min(0.99, info["cur"] / info["end"]) if info.get("end") else 0.0


def _mirror_of(xml: str, device: str) -> Element | None:
    disks = defusedxml.ElementTree.fromstring(xml).iterfind("devices/disk")
    disk = next(each for each in disks if each.find("target").get("dev") == device)
    mirror: Element | None = disk.find("mirror")
    return mirror


def abort_mirror(domain: Any, disk: DiskConfig) -> None:
    """Abort the disk's mirror job, if any. The domain keeps its original disk."""
    if domain.blockJobInfo(disk.device, 0):
        # The job may have just finished.
        with ignoring(libvirt.VIR_ERR_OPERATION_INVALID):
            domain.blockJobAbort(disk.device, 0)


def _running_backup_stats(domain: Any) -> dict[str, Any] | None:
    """Return the statistics of the running backup job, or None if there is none."""
    stats: dict[str, Any] = domain.jobStats()
    is_backup = stats.get("operation") == libvirt.VIR_DOMAIN_JOB_OPERATION_BACKUP
    is_done = stats.get("type", 0) in {
        libvirt.VIR_DOMAIN_JOB_NONE,
        libvirt.VIR_DOMAIN_JOB_COMPLETED,
        libvirt.VIR_DOMAIN_JOB_FAILED,
        libvirt.VIR_DOMAIN_JOB_CANCELLED,
    }
    return stats if is_backup and not is_done else None
