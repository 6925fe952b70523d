"""Whether a VM is meant to run: ha_always_run, which high availability enforces.

One job: update it after operations of users and events in guests (XenAPI reference 6.4).

Rules: starting a VM with priority "restart" sets it; a shutdown clears it, also one from inside the guest unless its
`actions_after_*` setting is "restart". A crash, a lost host, or a stop from outside the pool leave it set: in these
cases the VM is restarted.
"""

from typing import Final

from pool_master.core.ha.planner import ALIVE, RESTART
from pool_master.core.log import events as ev
from pool_master.core.rules.replicator import source_of
from pool_master.core.rules.vm_traits import Trait, those
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import PowerState, VmOperation

AUTO_POWERON: Final = "auto_poweron"
RESUMING: Final = those(Trait.RESTORES)
STARTING: Final = those(Trait.STARTS)
STOPPING: Final = those(Trait.STOPS)


def starts_with_its_host(pool: Pool, vm: Vm) -> bool:
    """Whether the VM is started again after a power failure: auto_poweron is set in other_config of both pool and VM.

    Not if it is only the copy of another pool's.
    """
    configs = (pool.record.other_config, vm.config.other_config)
    is_wanted = all(x.get(AUTO_POWERON) == "true" for x in configs)
    return is_wanted and not vm.config.is_a_template and not source_of(vm)


def desired(vm: Vm, *, is_to_run: bool) -> list[ev.Event]:
    """Return the event that sets ha_always_run; none if it has that value already, or if the VM is not to be restarted."""
    is_desired = is_to_run and vm.config.ha_restart_priority == RESTART
    if is_desired == vm.config.ha_always_run or (is_to_run and not is_desired):
        return []
    return [ev.FieldSet(object_class="VM", ref=vm.ref, field="ha_always_run", value=is_desired)]


def desired_after(vm: Vm, kind: VmOperation) -> list[ev.Event]:
    """Return the change of ha_always_run by a user's operation."""
    return desired(vm, is_to_run=kind in STARTING) if kind in (*STARTING, *STOPPING) else []


def desired_after_failure(
    pool: Pool, failed: Operation, vm: Vm, *, is_gone: bool
) -> list[ev.Event]:
    """Take back the operation's change: after a shutdown the VM still runs, or after a resumption it is still suspended."""
    if failed.kind in RESUMING:
        return desired(vm, is_to_run=False) if vm.power_state is PowerState.SUSPENDED else []
    others = (x for x in pool.operations_of(vm) if x.task != failed.task)
    is_over = failed.kind in STOPPING and not any(x.kind in STOPPING for x in others)
    runs_on = vm.power_state in ALIVE and not is_gone
    return desired(vm, is_to_run=True) if is_over and runs_on else []
