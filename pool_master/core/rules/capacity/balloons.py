"""Memory ballooning: how a host's memory is shared among VMs with dynamic memory.

A guest always gets the memory that is reserved for it, up to its dynamic maximum. Only a VM with
`memory_overcommit` can have a smaller reservation than that. All such VMs on a host get the same
share of the difference, as far as the host has free memory. The share is counted in eighths, so
that few starts change the targets of other guests.
"""

from typing import Final

from pool_master.core.rules.capacity.placement import (
    allocatable_memory,
    boot_memory,
    committed_memory,
    guaranteed_memory,
)
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmConfig
from shared.xenapi.refs import HostRef

SHARES: Final = 8


def balloon_share(pool: Pool, host: HostRef) -> int:
    """Return how many eighths (0 to 8) of their unreserved dynamic memory the host's VMs get."""
    wanted = sum(_unreserved_memory(pool.vms[ref]) for ref in pool.residents_of(host))
    free = max(0, allocatable_memory(pool, host) - committed_memory(pool, host))
    return SHARES if wanted <= free else SHARES * free // wanted


def balloon_target(vm: Vm, share: int) -> int:
    """Return the guest's memory target in bytes, for a `share` in eighths from `balloon_share`."""
    most, unreserved = boot_memory(vm.config, vm.config.memory_dynamic_max), _unreserved_memory(vm)
    return most - unreserved + unreserved * share // SHARES


def is_dynamic(config: VmConfig) -> bool:
    """Return whether the VM has a dynamic memory range, so that it can be ballooned."""
    least, most = config.memory_dynamic_min, config.memory_dynamic_max
    return least != most and boot_memory(config, most) > boot_memory(config, least)


def _unreserved_memory(vm: Vm) -> int:
    """Return the part of the VM's dynamic maximum that its host does not reserve (bytes)."""
    if not vm.memory_overcommit:
        return 0
    return max(0, boot_memory(vm.config, vm.config.memory_dynamic_max) - guaranteed_memory(vm))
