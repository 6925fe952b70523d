"""The memory reservations of VMs that exist when a pool is updated from version 0.1.0 (ADR 75).

That version reserved only a VM's dynamic minimum, so the static maximums may not fit on the hosts.
Reserving them at the update could leave protected VMs without a host. The election of the first
updated master therefore gives each existing VM the `memory_overcommit` that keeps its reservation,
and raises alerts about the memory that the pool does not count.
"""

from typing import Final

from pool_master.core.rules.capacity.placement import boot_memory
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.state.alert import AlertRaised, new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.hardware.hardware_allow_list import parse_hardware
from shared.limits.ranges import MEMORY_RANGE
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.enums import MessageClass, PowerState

OVERCOMMITTED: Final = "VM_MEMORY_OVERCOMMITTED"
NUMA_UNCOUNTED: Final = "VM_NUMA_MEMORY_UNCOUNTED"
PRIORITY: Final = 3
NAMES_MAX: Final = 20
NAME_CHARACTERS_MAX: Final = 60


def inherited_overcommit(pool: Pool) -> list[tuple[Vm, int]]:
    """Return each VM for which version 0.1.0 left memory unreserved, with that amount in bytes.

    The amount is the static maximum minus the boot memory at the dynamic minimum. Templates,
    snapshots and control domains are omitted.
    """
    found = []
    for vm in pool.vms.values():
        config = vm.config
        amount = config.memory_static_max - max(0, boot_memory(config, config.memory_dynamic_min))
        if amount > 0 and not (config.is_a_template or vm.is_a_snapshot or vm.is_control_domain):
            found.append((vm, MEMORY_RANGE.clamp(amount)))
    return found


def unreserved_memory_alerts(pool: Pool) -> list[AlertRaised]:
    """Return alerts about VMs from version 0.1.0 that can exceed their reserved memory.

    One alert lists the overcommitted VMs, and another the VMs that were started with NUMA cells.
    They are raised once, when the first updated master is elected. Afterwards the result is empty.
    """
    if pool.record.reserves_static_max:
        return []
    alerts = []
    if vms := [vm for vm, _ in inherited_overcommit(pool)]:
        text = (
            "These VMs can use more memory than their hosts reserve, because they existed before"
            f" the update: {_names(vms)}. A guest that ignores its balloon can exhaust its host's"
            " memory. Set memory_overcommit to 0 for each VM whose guest you do not trust."
        )
        alerts.append(_alert(pool, OVERCOMMITTED, text))
    if vms := [vm for vm in pool.vms.values() if _has_numa_cells(vm)]:
        text = (
            f"These VMs were started with NUMA cells in platform:{HARDWARE}: {_names(vms)}. The"
            " cells can be larger than the memory that the pool counts. When all hosts are updated,"
            " shut each VM down and start it again to remove its cells."
        )
        alerts.append(_alert(pool, NUMA_UNCOUNTED, text))
    return alerts


def _has_numa_cells(vm: Vm) -> bool:
    text = (vm.booted_config or vm.config).platform.get(HARDWARE, "")
    if vm.power_state is PowerState.HALTED or vm.is_a_snapshot or "numa" not in text:
        return False
    hardware = parse_hardware(text)
    return hardware is not None and hardware.find("cpu/numa/cell") is not None


def _names(vms: list[Vm]) -> str:
    return join_truncated(
        [vm.config.name_label[:NAME_CHARACTERS_MAX] or vm.uuid for vm in vms], NAMES_MAX
    )


def _alert(pool: Pool, name: str, text: str) -> AlertRaised:
    uuid = pool.record.uuid
    return new_alert_event(
        f"{uuid}/{name}", name, text, priority=PRIORITY, cls=MessageClass.POOL, obj_uuid=uuid
    )
