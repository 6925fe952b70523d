"""Finds and aborts the block jobs that merge a running domain's images.

libvirt refuses to migrate, save, copy, resize or detach a disk that has a block job. During a
commit, it also cannot give a confined guest access to a new file or device (apparmor.py). All of
these operations therefore abort merges first. That is safe, because an aborted merge leaves every
image valid, and the pool retries it.
"""

import contextlib
from typing import Any, Final

import libvirt

from host_agent.core.domains.apparmor_rules import job_targets
from host_agent.core.domains.xml import read_disks
from host_agent.shell.libvirt.apparmor import has_job_rules, revoke_job_rules
from host_agent.shell.libvirt.process import ignoring

_MERGES: Final = (libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_PULL, libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_COMMIT)


def merge_job(domain: Any, device: str) -> dict[str, int]:
    """Return libvirt's block job info for the disk's merge, or {} if no merge is running."""
    info: dict[str, int] = domain.blockJobInfo(device, 0)
    return info if info and info.get("type") in _MERGES else {}


def abort_merges(domain: Any) -> None:
    """Abort the domain's block pull and block commit jobs, ignoring libvirt's errors.

    Every image remains valid. Mirror jobs continue. The guest loses the write access that only
    ended jobs needed.
    """
    for disk in read_disks(domain.XMLDesc(0)):
        # The job may have just finished, or the device may be a CD drive.
        with contextlib.suppress(libvirt.libvirtError):
            if merge_job(domain, disk.device):
                domain.blockJobAbort(disk.device, 0)
    revoke_ended_jobs(domain)


def revoke_ended_jobs(domain: Any) -> None:
    """Remove the AppArmor rules of block jobs that have ended, unless a commit is still running.

    Raises:
        SrBackendFailure: the profile cannot be changed.
    """
    if not has_job_rules(domain.UUIDString()):
        return
    xml = domain.XMLDesc(0)
    jobs = {domain.blockJobInfo(x.device, 0).get("type") for x in read_disks(xml) if x.source}
    if libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_COMMIT in jobs:
        return
    targets = job_targets(xml)
    if libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_BACKUP in jobs:
        with ignoring(libvirt.VIR_ERR_NO_DOMAIN_BACKUP):  # The job may have just finished.
            targets += job_targets(domain.backupGetXMLDesc(0))
    revoke_job_rules(domain, keep=targets)
