"""Finds and aborts the block jobs that merge a running domain's images.

libvirt refuses to migrate, save, copy, resize or detach a disk that has a block job. During a
commit, it also cannot give a confined guest access to a new file or device (apparmor.py). All of
these operations therefore abort merges first. That is safe, because an aborted merge leaves every
image valid, and the pool retries it.

QEMU before 10.0.10 crashes on `query-named-block-nodes` between the end of a block pull and
libvirt's dismissal of that job (docs/design/storage.md#merges). libvirt sends this query for its
bulk disk statistics, for a disk's size, and for snapshots, copies, pivots, migrations and merges of
any disk. Use `read_disk_stats` for statistics, and abort all merges before the other operations.

`read_disk_stats` uses `query-blockstats`, which taints guests with `custom-monitor`, and leaves
unmanaged domains without disk metrics. `virDomainBlockStats` would take a call for each disk. A
guest has at most one merge.
"""

import time
from typing import Any, Final

import libvirt

from host_agent.core.domains.apparmor_rules import job_targets
from host_agent.core.domains.xml import read_disk_aliases, read_disks
from host_agent.core.metrics.domain_stats import DiskStats, disk_stats
from host_agent.shell.libvirt.apparmor import has_job_rules, revoke_job_rules
from host_agent.shell.libvirt.process import ignoring, run_qmp
from shared.xenapi.errors import SrBackendFailure

_MERGES: Final = (libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_PULL, libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_COMMIT)
_ABORT_POLL_INTERVAL_S: Final = 0.1
_ABORT_TIMEOUT_S: Final = 30.0


def merge_job(domain: Any, device: str) -> dict[str, int]:
    """Return libvirt's block job info for the disk's merge, or {} if no merge is running."""
    info: dict[str, int] = domain.blockJobInfo(device, 0)
    return info if info and info.get("type") in _MERGES else {}


def read_disk_stats(domain: Any) -> dict[str, DiskStats]:
    """Return the statistics of a managed QEMU domain's drives by device name, even during a pull."""
    aliases = read_disk_aliases(domain.XMLDesc(0))
    return disk_stats(run_qmp(domain, "query-blockstats") or (), aliases) if aliases else {}


def abort_merges(domain: Any) -> None:
    """Abort the domain's merges, and revoke the write access that only ended jobs needed."""
    abort_merge_jobs(domain)
    revoke_ended_jobs(domain)


def abort_merge_jobs(domain: Any) -> None:
    """Abort the domain's block pull and block commit jobs, and wait until they are dismissed.

    Every image remains valid. Mirror jobs continue, and the AppArmor profile is not changed.

    Raises:
        SrBackendFailure: libvirt has refused an abort for 30 s.
    """
    for disk in read_disks(domain.XMLDesc(0)):
        # The domain may have stopped, the disk may be gone, or the driver may have no block jobs.
        with ignoring(
            libvirt.VIR_ERR_OPERATION_INVALID,
            libvirt.VIR_ERR_INVALID_ARG,
            libvirt.VIR_ERR_NO_SUPPORT,
        ):
            _abort_merge(domain, disk.device)


def _abort_merge(domain: Any, device: str) -> None:
    deadline = time.monotonic() + _ABORT_TIMEOUT_S
    while merge_job(domain, device):
        if time.monotonic() > deadline:
            raise SrBackendFailure("", "", f"the merge of disk {device} has not stopped; try again")
        try:
            domain.blockJobAbort(device, 0)
        except libvirt.libvirtError:  # A job that has just ended remains until it is dismissed.
            time.sleep(_ABORT_POLL_INTERVAL_S)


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
