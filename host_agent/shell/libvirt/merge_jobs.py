"""Finds and aborts the block jobs that merge a running domain's images.

libvirt refuses to migrate, save, copy, resize or detach a disk that has a block job. A merge is
background work that the pool repeats, so all of these abort it first.
"""

import contextlib
from typing import Any, Final

import libvirt

from host_agent.core.domains.xml import read_disks

_MERGES: Final = (libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_PULL, libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_COMMIT)


def merge_job(domain: Any, device: str) -> dict[str, int]:
    """Return the progress of the disk's block job; empty if it has no job that is a merge."""
    info: dict[str, int] = domain.blockJobInfo(device, 0)
    return info if info and info.get("type") in _MERGES else {}


def abort_merges(domain: Any) -> None:
    """Abort all merges of the domain's images; they leave every image valid."""
    for disk in read_disks(domain.XMLDesc(0)):
        # The job may have ended since, or the disk may be a drive.
        with contextlib.suppress(libvirt.libvirtError):
            if merge_job(domain, disk.device):
                domain.blockJobAbort(disk.device, 0)
