"""Chooses the format in which one host sends a disk, or its changes, to another.

The agent of release 0.2.0 knows only VHD. It would answer a request for a qcow2 delta with an
ordinary qcow2 image, so such a request must go only to a host with the capability.

See docs/design/storage.md#qcow2-deltas.
"""

from pool_master.core.rules.storage.disks import hosts_with_access
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from shared.storage.disk_images import QCOW2_DELTA, QCOW2_DELTA_CAPABILITY, VHD, VHD_BYTES_MAX
from shared.xenapi.errors import OperationNotAllowed, XenApiError
from shared.xenapi.refs import HostRef, SrRef


def delta_format(pool: Pool, vdi: Vdi, source: HostRef, destination: HostRef) -> str | None:
    """Return the format in which `source` sends the disk to `destination`, or None if none fits."""
    if has_qcow2_deltas(pool, source) and has_qcow2_deltas(pool, destination):
        return QCOW2_DELTA
    return VHD if vdi.config.virtual_size <= VHD_BYTES_MAX else None


def delta_format_error(
    pool: Pool, vdi: Vdi, source: HostRef, destination: HostRef
) -> XenApiError | None:
    """Return the error that names the host to update if `delta_format` is None, or else None."""
    if delta_format(pool, vdi, source, destination) is not None:
        return None
    outdated = pool.hosts[destination if has_qcow2_deltas(pool, source) else source]
    return OperationNotAllowed(
        f"disk {vdi.config.name_label or vdi.uuid} is larger than {VHD_BYTES_MAX >> 30} GiB, which "
        f"the version of vmpool on host {outdated.name_label} cannot transfer; update that host"
    )


def disk_send_error(pool: Pool, vdi: Vdi, sr: SrRef) -> XenApiError | None:
    """Return `delta_format_error` for the best pair of live hosts that can send the disk to an SR.

    The result is None if one of the two SRs has no live host, which is not a matter of formats.
    """
    if vdi.config.virtual_size <= VHD_BYTES_MAX:
        return None
    sides = [hosts_with_access(pool, [each]) for each in (vdi.config.SR, sr)]
    if not all(sides):
        return None
    source, destination = (prefer_qcow2_deltas(pool, hosts)[0] for hosts in sides)
    return delta_format_error(pool, vdi, source, destination)


def prefer_qcow2_deltas(pool: Pool, hosts: list[HostRef]) -> list[HostRef]:
    """Return the hosts that support qcow2 deltas, or all hosts if none of them does."""
    return [host for host in hosts if has_qcow2_deltas(pool, host)] or hosts


def has_qcow2_deltas(pool: Pool, host: HostRef) -> bool:
    """Return whether the host exports and imports the format `qcow2-delta`."""
    return QCOW2_DELTA_CAPABILITY in pool.hosts[host].capabilities
