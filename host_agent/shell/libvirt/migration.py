"""Builds the flags and parameters of a live migration, runs it through libvirt, and measures it.

commands/migration.py describes the hand-over (docs/design/migration.md#the-hand-over). The
conventions of actions.py apply.
"""

import errno
import os
import stat
import time
from contextlib import suppress
from typing import Any, Final
from xml.sax.saxutils import escape

import libvirt

from host_agent.core.control.migration_progress import (
    MigrationStatistics,
    disk_rate_mib,
    memory_rate_mib,
)
from host_agent.core.domains.graphics import with_graphics_sockets
from host_agent.core.domains.migration_xml import (
    has_only_shared_disks,
    pool_disks,
    with_console,
    xml_for_migration,
)
from host_agent.core.domains.xml import domain_name, read_disks
from host_agent.shell.libvirt.image_access import keep_owner_access
from host_agent.shell.libvirt.image_chains import backing_indexes
from host_agent.shell.libvirt.jobs import MIGRATION_OUT, OPERATION, current_job
from host_agent.shell.libvirt.merge_jobs import abort_merges
from host_agent.shell.libvirt.process import KIB, run_qmp
from host_agent.shell.libvirt.settings import MigrationTarget
from shared.xenapi.errors import VmMigrateFailed

# PAUSED prevents split brain. libvirt resumes the guest on the source if the destination's
# confirmation is lost, so only the pool may resume the destination's copy.
_FLAGS: Final = (
    libvirt.VIR_MIGRATE_LIVE
    | libvirt.VIR_MIGRATE_PAUSED
    | libvirt.VIR_MIGRATE_PEER2PEER
    | libvirt.VIR_MIGRATE_PERSIST_DEST
    | libvirt.VIR_MIGRATE_UNDEFINE_SOURCE
    | libvirt.VIR_MIGRATE_ABORT_ON_ERROR
    | libvirt.VIR_MIGRATE_AUTO_CONVERGE
)

# libvirt's value for no bandwidth limit.
_UNLIMITED_MIB: Final = (2**63 - 1) >> 20
# QEMU mirrors at least this many bytes for each write of the guest.
_MIRROR_GRANULARITY_BYTES: Final = 65_536
# The extended attribute in which libvirt records the owner that an image had before its guest.
_REMEMBERED_OWNER: Final = "trusted.libvirt.security.dac"
# The errors for that attribute of an image on NFS or in Ceph.
_NOT_LOCAL: Final = (errno.ENOTSUP, errno.ENOENT, errno.EACCES)


def migrate(domain: Any, vm_uuid: str, target: MigrationTarget) -> None:
    """Migrate the domain, and return when it is gone here and paused at the destination.

    The migration is live and peer-to-peer, with auto-converge. Running merges are aborted first,
    and the disks in `target.mirrored` are copied along. libvirt's check for unsafe migrations is
    disabled if the domain has other disks, and its metadata shows them all as shared or read-only.
    """
    flags = _FLAGS
    # libvirt cannot detect that a directory is shared between hosts, but the domain's metadata
    # records it.
    is_unsafe = has_only_shared_disks(domain.XMLDesc(0), target.mirrored)
    flags |= libvirt.VIR_MIGRATE_UNSAFE if is_unsafe else 0
    flags |= libvirt.VIR_MIGRATE_COMPRESSED if target.is_compressed else 0
    flags |= libvirt.VIR_MIGRATE_TLS if target.is_encrypted else 0
    abort_merges(domain)
    flags |= _disk_copy_flag(domain.XMLDesc(0), target)
    live_xml = domain.XMLDesc(libvirt.VIR_DOMAIN_XML_SECURE | libvirt.VIR_DOMAIN_XML_MIGRATABLE)
    parameters = migration_parameters(live_xml, domain.name(), vm_uuid, target)
    keep_image_owners(live_xml, vm_uuid)
    try:
        domain.migrateToURI3(target.destination_uri, parameters, flags)
    except libvirt.libvirtError:
        if shares_bandwidth(target):
            # libvirt would apply the last rate of `BandwidthShare` to the guest's next migration.
            with suppress(libvirt.libvirtError):
                domain.migrateSetMaxSpeed(_UNLIMITED_MIB)
        raise


def keep_image_owners(xml: str, vm_uuid: str) -> None:
    """Keep libvirt from returning a domain's shared images to root after its migration.

    libvirt does that on every file system that it considers local. If this host exports the
    directory, its NFS server would then refuse the writes of the destination's QEMU. The images
    on an NFS client have no such attribute, and libvirt leaves them alone.

    Raises:
        VmMigrateFailed: The attributes of a local image cannot be changed.
    """
    shared = {disk.device for disk in pool_disks(xml) if disk.is_shared and not disk.read_only}
    for disk in read_disks(xml):
        try:
            if disk.device in shared:
                _keep_owner(disk.source)
        except OSError as error:
            text = (
                f"the owner of {disk.source} cannot be recorded ({error.strerror}), so the guest "
                "could lose its write access. Check that this file system is writable and not full"
            )
            raise VmMigrateFailed(vm_uuid, "", "", text) from error


def _keep_owner(image: str) -> None:
    """Make libvirt's record of a local image name its current owner, and add that user to its ACL.

    libvirt discards its record if it computes another boot time, as it can without a utmp file.
    """
    try:
        status, recorded = os.stat(image), os.getxattr(image, _REMEMBERED_OWNER)
    except OSError as error:
        if error.errno in _NOT_LOCAL:
            return
        if error.errno != errno.ENODATA:
            raise
        status, recorded = os.stat(image), b""
    if stat.S_ISREG(status.st_mode):
        if recorded not in {b"", owner := f"+{status.st_uid}:+{status.st_gid}".encode()}:
            os.setxattr(image, _REMEMBERED_OWNER, owner, os.XATTR_REPLACE)
        if status.st_uid and status.st_mode & stat.S_IWUSR:
            keep_owner_access(image, status)


def shares_bandwidth(target: MigrationTarget) -> bool:
    """Return whether the migration's memory and disks must share a bandwidth limit."""
    return bool(target.rate_mib and target.mirrored)


class BandwidthShare:
    """Gives a migration's memory the part of the bandwidth limit that its disks do not use.

    libvirt applies its limit to each disk and to the memory separately. Each therefore starts with
    one disk's share. Once the disks are copied, they carry only the guest's further writes.
    """

    def __init__(self, target: MigrationTarget) -> None:
        self._target = target
        self._last: tuple[float, list[int]] | None = None

    def adjust(self, domain: Any) -> None:
        """Set the memory's rate from the guest's writes since the previous call."""
        if current_job(domain).get(OPERATION) != MIGRATION_OUT:
            return
        now_s = time.monotonic()
        written = [_mirrored_bytes(domain, disk.device) for disk in self._target.mirrored]
        if self._last is not None:
            last_s, before = self._last
            rates = [
                (new - old) / (now_s - last_s) for new, old in zip(written, before, strict=True)
            ]
            domain.migrateSetMaxSpeed(memory_rate_mib(self._target.rate_mib, rates))
        self._last = (now_s, written)


def _mirrored_bytes(domain: Any, device: str) -> int:
    """Return a counter that estimates the data which the guest's writes add to a disk's mirror.

    libvirt does not update the mirrors' own counters while it sends the memory.
    """
    _, _, requests, written, _ = domain.blockStats(device)
    return int(max(written, requests * _MIRROR_GRANULARITY_BYTES))


def read_statistics(domain: Any) -> MigrationStatistics | None:
    """Return the counters of the domain's outgoing migration, or None if it has none yet."""
    job = current_job(domain)
    if job.get(OPERATION) != MIGRATION_OUT or not job.get(libvirt.VIR_DOMAIN_JOB_DATA_TOTAL):
        return None
    # While libvirt copies the disks, its sums do not include the memory.
    has_memory = bool(job.get(libvirt.VIR_DOMAIN_JOB_MEMORY_TOTAL))
    memory = 0 if has_memory else domain.maxMemory() * KIB
    return MigrationStatistics(
        total_bytes=job[libvirt.VIR_DOMAIN_JOB_DATA_TOTAL] + memory,
        sent_bytes=job.get(libvirt.VIR_DOMAIN_JOB_DATA_PROCESSED, 0),
        remaining_bytes=job.get(libvirt.VIR_DOMAIN_JOB_DATA_REMAINING, 0) + memory,
        memory_pass=max(1, job.get(libvirt.VIR_DOMAIN_JOB_MEMORY_ITERATION, 0))
        if has_memory
        else 0,
        throttle_percent=job.get(libvirt.VIR_DOMAIN_JOB_AUTO_CONVERGE_THROTTLE, 0),
    )


def disconnect_mirrors(domain: Any) -> None:
    """Close the connections over which an outgoing migration copies the domain's disks.

    A cancelled mirror waits for its requests in flight, which a hung destination never answers. The
    guest's own disks are not affected. QEMU closes the memory's connection itself.
    """
    if current_job(domain).get(OPERATION) != MIGRATION_OUT:
        return
    mirrors = [
        each
        for each in run_qmp(domain, "query-yank") or ()
        if each.get("node-name", "").startswith("migration-")
    ]
    if mirrors:
        run_qmp(domain, "yank", instances=mirrors)


def _disk_copy_flag(xml: str, target: MigrationTarget) -> int:
    """Return the flag that copies the moving disks, or 0 if no disk is mirrored.

    Only the top images are copied if each is directly backed by the image in `target.above`, or has
    no backing image and is listed with "". Otherwise the disks are copied in full, with their holes.
    """
    if not target.mirrored:
        return 0
    backing_images = {x.device: [*backing_indexes(xml, x.device)][:1] for x in target.mirrored}
    is_same = backing_images == {x: [name] if name else [] for x, name in target.above.items()}
    return int(
        libvirt.VIR_MIGRATE_NON_SHARED_INC if is_same else libvirt.VIR_MIGRATE_NON_SHARED_DISK
    )


def destination_xml(domain: Any, vm_uuid: str, target: MigrationTarget) -> str:
    """Return the domain XML that the destination would receive, without passwords."""
    live_xml = domain.XMLDesc(libvirt.VIR_DOMAIN_XML_MIGRATABLE)
    return str(
        migration_parameters(live_xml, domain.name(), vm_uuid, target)[
            libvirt.VIR_MIGRATE_PARAM_DEST_XML
        ]
    )


def migration_parameters(
    live_xml: str, name: str, vm_uuid: str, target: MigrationTarget
) -> dict[str, Any]:
    """Return libvirt's migration parameters for a running domain with this XML and name.

    They contain the live and the persistent XML for the destination, with the disks and NICs of
    `target`. The disks to copy, the bandwidth, the data URI and the TLS host name are added where
    they apply. An adopted guest gets vmpool's standard domain name and the pool's disk paths.
    """
    pool_name = domain_name(vm_uuid)
    is_adopted = name != pool_name
    disks = (*(pool_disks(live_xml) if is_adopted else ()), *target.disks)
    # The destination determines the backing chains itself.
    target_xml = xml_for_migration(live_xml, disks, target.nics)
    if target.has_proxy:
        # The proxy refuses a definition that names a socket path of this host.
        target_xml = with_graphics_sockets(target_xml)
    parameters: dict[str, Any] = {
        libvirt.VIR_MIGRATE_PARAM_DEST_XML: target_xml,
        # By default, libvirt sends the definition with which the guest was started. The destination
        # would reject it for devices that the guest no longer has, such as an ejected CD, and for
        # its old backing chains. An adopted guest gets vmpool's standard name, both for its new
        # process and in this definition. The destination chooses the console log's path.
        libvirt.VIR_MIGRATE_PARAM_PERSIST_XML: with_console(target_xml, "").replace(
            f"<name>{escape(name)}</name>", f"<name>{pool_name}</name>", 1
        ),
    }
    if target.mirrored:
        names = [disk.device for disk in target.mirrored]
        parameters[libvirt.VIR_MIGRATE_PARAM_MIGRATE_DISKS] = names
    if target.rate_mib:
        rate_mib = disk_rate_mib(target.rate_mib, len(target.mirrored))
        parameters[libvirt.VIR_MIGRATE_PARAM_BANDWIDTH] = rate_mib
    if is_adopted:
        parameters[libvirt.VIR_MIGRATE_PARAM_DEST_NAME] = pool_name
    if target.migrate_uri:
        parameters[libvirt.VIR_MIGRATE_PARAM_URI] = target.migrate_uri
    if target.is_encrypted and target.tls_hostname:
        # libvirt 8.2 and later also use it for the NBD connections of disks.
        parameters[libvirt.VIR_MIGRATE_PARAM_TLS_DESTINATION] = target.tls_hostname
    return parameters
