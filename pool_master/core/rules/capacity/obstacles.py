"""Describes for operators why hosts cannot run a VM."""

from typing import Final

from pool_master.core.rules.capacity.placement import boot_errors
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.disks import vbds_of_vm
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import HostImpaired, VmIncompatibleWithThisHost, VmRequiresSr, XenApiError
from shared.xenapi.refs import SrRef

# The maximum number of hosts that one sentence lists.
LISTED_HOSTS_MAX: Final = 8
# Why a host cannot run a VM.
_OBSTACLES: Final = {
    "HOST_DISABLED": "is disabled",
    "HOST_NOT_ENOUGH_FREE_MEMORY": "has too little free memory",
    "HOST_NOT_ENOUGH_PCPUS": "has too few CPUs",
    "HOST_NOT_LIVE": "is not available",
    "HOST_OFFLINE": "is not available",
    "PCI_DEVICE_IN_USE": "has given a PCI device that the VM needs to another VM",
    "PCI_DEVICE_MISSING": "lacks one of the VM's PCI devices",
    "PCI_DEVICE_UNAVAILABLE": "cannot pass one of the VM's PCI devices through",
    "VM_REQUIRES_PCI_GROUP": "has too few devices of one of the VM's PCI groups",
    "VM_REQUIRES_NETWORK": "lacks one of the VM's networks",
}


def boot_obstacles(pool: Pool, vm: Vm, hosts: list[Host]) -> list[str]:
    """Return a phrase, such as "host1 is disabled", for each host on which the VM cannot boot."""
    names = {host.ref: host.name_label for host in hosts}
    errors = zip(names.values(), boot_errors(pool, vm, names), strict=True)
    return [f"{name} {describe_obstacle(pool, vm, error)}" for name, error in errors if error]


def describe_obstacle(pool: Pool, vm: Vm, error: XenApiError) -> str:
    """Return a host's `error` as a predicate, such as "is disabled"."""
    if isinstance(error, HostImpaired):
        return f"is degraded ({error.cause})"
    if isinstance(error, VmIncompatibleWithThisHost):
        return f"refuses the VM ({error.parameters[2]})"
    if isinstance(error, VmRequiresSr):
        sr = pool.srs[SrRef(error.parameters[1])]
        images = (pool.vdis.get(vbd.config.VDI) for vbd in vbds_of_vm(pool, vm.ref))
        disk_names = [
            x.config.name_label or x.location for x in images if x and sr.ref == x.config.SR
        ]
        return f"cannot access {sr_name(pool, sr)}" + (
            f" with {' and '.join(disk_names)}" if disk_names else ""
        )
    return _OBSTACLES.get(error.code, f"refuses the VM ({error.code})")
