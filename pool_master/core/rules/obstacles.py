"""Describes for operators why hosts cannot run a VM."""

from typing import Final

from pool_master.core.rules.disks import vbds_of_vm
from pool_master.core.rules.placement import boot_error
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.xenapi.errors import VmRequiresSr, XenApiError
from shared.xenapi.refs import SrRef

# In one sentence.
HOSTS_TOLD_MAX: Final = 8
# Why a host cannot run a VM.
_OBSTACLES: Final = {
    "HOST_DISABLED": "takes no new VMs",
    "HOST_NOT_ENOUGH_FREE_MEMORY": "has too little free memory",
    "HOST_NOT_LIVE": "is not available",
    "HOST_OFFLINE": "is not available",
    "VM_REQUIRES_NETWORK": "lacks one of its networks",
}


def boot_obstacles(pool: Pool, vm: Vm, hosts: list[Host]) -> list[str]:
    """Return a phrase for each of these hosts on which the VM could not boot."""
    errors = [(host.name_label, boot_error(pool, vm, host.ref)) for host in hosts]
    return [f"{name} {_in_words(pool, vm, error)}" for name, error in errors if error]


def _in_words(pool: Pool, vm: Vm, error: XenApiError) -> str:
    if isinstance(error, VmRequiresSr):
        sr = pool.srs[SrRef(error.parameters[1])]
        images = (pool.vdis.get(vbd.config.VDI) for vbd in vbds_of_vm(pool, vm.ref))
        there = [x.config.name_label or x.location for x in images if x and sr.ref == x.config.SR]
        return f"does not reach {sr.name_label}" + (f" with {' and '.join(there)}" if there else "")
    return _OBSTACLES.get(error.code, f"refuses it ({error.code})")
