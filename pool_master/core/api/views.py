"""Presents stored values as XenServer's clients require them.

A view also applies to objects from older event logs, and to the reports of older agents.

A view adds only keys that act like their absence, because clients write maps back. So
`platform:cores-per-socket` has no default, and `add_to_platform` succeeds for a default key.

See docs/design/api.md#xenservers-clients.
"""

from typing import Final

from pool_master.core.schema.default_records import IMPLIED_ENTRIES
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, Vdi
from pool_master.core.state.vm import Vm, VmGuestMetrics
from shared.storage.disk_names import xen_device_name
from shared.xenapi.product import XENSERVER_VERSIONS

GUEST_FEATURES: Final = {f"feature-{x}": "1" for x in ("poweroff", "reboot", "shutdown", "suspend")}


def boot_params(_pool: Pool, vm: Vm) -> dict[str, str]:
    """Return VM.HVM_boot_params with the keys that XenServer's Terraform provider requires."""
    return IMPLIED_ENTRIES["HVM_boot_params"] | vm.config.HVM_boot_params


def platform(_pool: Pool, vm: Vm) -> dict[str, str]:
    """Return VM.platform with the key that XenServer's Terraform provider requires."""
    return IMPLIED_ENTRIES["platform"] | vm.config.platform


def guest_features(_pool: Pool, metrics: VmGuestMetrics) -> dict[str, str]:
    """Return VM_guest_metrics.other with the features that need no driver."""
    return metrics.other | GUEST_FEATURES


def software_version(_pool: Pool, host: Host) -> dict[str, str]:
    """Return host.software_version with the versions that clients read when they log in."""
    return XENSERVER_VERSIONS | host.software_version


def capabilities(_pool: Pool, host: Host) -> tuple[str, ...]:
    """Return the host's capabilities, plus an `hvm` entry if it has a hypervisor.

    XenServer's clients look for a capability that begins with `hvm`.
    """
    return (*host.capabilities, *(("hvm-3.0-x86_64",) if host.hypervisor else ()))


def is_read_only(_pool: Pool, vdi: Vdi) -> bool:
    """Return VDI.read_only as XenServer reports it, which is false for a snapshot.

    A snapshot is not writable, but backup tools copy this value to the disks that they restore.
    """
    return vdi.config.read_only and not vdi.is_a_snapshot


def vbd_device(_pool: Pool, vbd: Vbd) -> str:
    """Return VBD.device, by which clients find a disk's metrics, even after a shutdown."""
    return xen_device_name(vbd.device or vbd.last_device)
