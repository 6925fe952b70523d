"""Which conditions of a host affect a VM (ADR 111)."""

from pool_master.core.rules.host_conditions import conditions_of
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.state.host import RecordedCondition
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.hardware.host_conditions import Dependency
from shared.xenapi.refs import HostRef


def conditions_affecting(pool: Pool, vm: Vm, host: HostRef) -> list[RecordedCondition]:
    """Return the host's conditions about dependencies that the VM would use there."""
    conditions = conditions_of(pool, host)
    if not conditions:
        return []
    used = {
        Dependency.STORAGE: [pool.srs[sr].uuid for sr in srs_of_vm(pool, vm.ref)],
        Dependency.NETWORK: [
            pool.networks[vif.config.network].config.bridge for vif in vifs_of(pool, vm.ref)
        ],
    }
    return [x for x in conditions if x.dependency not in used or x.subject in used[x.dependency]]
