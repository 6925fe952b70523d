"""Maintains `VM.ha_always_run`, the desired power state that high availability enforces.

Starting a VM with the restart priority `restart` sets the field. A shutdown clears it, including
one from inside the guest unless the matching `actions_after_*` setting is `restart`. A crash, a
host failure, or a stop from outside the pool leaves it set, so the VM is restarted.
"""

from typing import Final

from pool_master.core.ha.planner import ALIVE, RESTART
from pool_master.core.log import events as ev
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.vm_traits import Trait, operations_with
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.xenapi.enums import PowerState, VmOperation

AUTO_POWERON: Final = "auto_poweron"
# The reason why the pool does not start a VM with `awaits_manual_start` (I50).
NEEDS_MANUAL_START: Final = "it was restored from a backup, and must first be started manually"
RESUMING: Final = operations_with(Trait.RESTORES)
STARTING: Final = operations_with(Trait.STARTS)
STOPPING: Final = operations_with(Trait.STOPS)


def starts_with_its_host(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM is configured to start automatically after a power failure.

    This requires `auto_poweron` in the `other_config` of both the pool and the VM. Templates,
    test VMs and replicas of another pool's VMs never start automatically.
    """
    configs = (pool.record.other_config, vm.config.other_config)
    is_wanted = all(x.get(AUTO_POWERON) == "true" for x in configs)
    return is_wanted and not (vm.config.is_a_template or source_of(vm) or is_test_vm(vm))


def decide_always_run(vm: Vm, *, should_run: bool) -> list[ev.Event]:
    """Return the event that sets `ha_always_run` to `should_run`.

    There is no event if the field already has that value, or if `should_run` is true and the VM's
    restart priority is not `restart`.
    """
    is_desired = should_run and vm.config.ha_restart_priority == RESTART
    if is_desired == vm.config.ha_always_run or (should_run and not is_desired):
        return []
    return [ev.FieldSet(object_class="VM", ref=vm.ref, field="ha_always_run", value=is_desired)]


def keep_halted(pool: Pool, vm: Vm, reason: str) -> list[ev.Event]:
    """Return the events that cancel all pending automatic starts of a halted VM."""
    restart = [ev.VmRestartEnded(vm=vm.ref, reason=reason)] if vm.ref in pool.restarts else []
    hosts = (host for host in pool.hosts.values() if vm.ref in host.evacuated)
    failbacks = (ev.FailbackEnded(host=host.ref, vms=(vm.ref,)) for host in hosts)
    return [*decide_always_run(vm, should_run=False), *restart, *failbacks]


def decide_always_run_for_operation(vm: Vm, kind: VmOperation) -> list[ev.Event]:
    """Return the event that updates `ha_always_run` if a user's operation starts or stops the VM."""
    return (
        decide_always_run(vm, should_run=kind in STARTING) if kind in (*STARTING, *STOPPING) else []
    )


def decide_always_run_after_failure(
    pool: Pool, failed: Operation, vm: Vm, *, is_gone: bool
) -> list[ev.Event]:
    """Return the event that reverts `ha_always_run` after a failed resume or stop operation.

    The field is cleared if the VM is still suspended. It is set again if the VM still runs and no
    other operation is stopping it. `is_gone` means that the domain no longer exists, regardless of
    the recorded power state.
    """
    if failed.kind in RESUMING:
        return (
            decide_always_run(vm, should_run=False)
            if vm.power_state is PowerState.SUSPENDED
            else []
        )
    others = (x for x in pool.operations_of(vm) if x.task != failed.task)
    was_last_stop = failed.kind in STOPPING and not any(x.kind in STOPPING for x in others)
    still_runs = vm.power_state in ALIVE and not is_gone
    return decide_always_run(vm, should_run=True) if was_last_stop and still_runs else []
