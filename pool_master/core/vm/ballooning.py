"""Dynamic memory control: adjusts running guests to their share of the host's memory.

The shares (rules/capacity/balloons.py) shrink when VMs arrive on a host, and grow when they leave.
Guests are shrunk before any guest is grown. A guest follows its target as soon as its balloon
driver runs. If it does not comply, there is no retry until its share changes again.
"""

from dataclasses import replace
from itertools import islice
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.capacity.balloons import balloon_share, balloon_target, is_dynamic
from pool_master.core.state import arguments as args
from pool_master.core.state.derived import Index, cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.vm.operations import accept
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.refs import HostRef, VmRef

# The maximum number of guests whose memory target one decision changes.
CHANGES_PER_DECISION_MAX: Final = 200


def decide_balloons(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that start ballooning the guests whose share of memory has changed.

    One call either shrinks guests or, if none can be shrunk, grows them. It changes at most
    CHANGES_PER_DECISION_MAX guests.

    Only running VMs with dynamic memory are considered. A VM is skipped while its memory cannot be
    changed, for example because its host is offline.
    """
    shrinking, growing = list[tuple[Vm, int]](), list[tuple[Vm, int]]()
    for host in _DYNAMIC_GUESTS.keys(pool):
        for ref, target in _new_targets(pool, host):
            vm = pool.vms[ref]
            (shrinking if target < vm.memory_target else growing).append((vm, target))
    for changes in (shrinking, growing):
        possible = (each for each in changes if _can_balloon(pool, each[0]))
        if batches := [
            _accept_balloon(pool, *each, context)
            for each in islice(possible, CHANGES_PER_DECISION_MAX)
        ]:
            return [event for events in batches for event in events]
    return []


def _host_if_dynamic(vm: Vm) -> HostRef | None:
    return (
        vm.resident_on if vm.power_state is PowerState.RUNNING and is_dynamic(vm.config) else None
    )


_DYNAMIC_GUESTS: Final = Index[Vm]("vms", _host_if_dynamic)


@cached
def _new_targets(pool: Pool, host: HostRef) -> tuple[tuple[VmRef, int], ...]:
    """Return the host's guests whose memory target must change, each with the new one (bytes)."""
    share = balloon_share(pool, host)
    targets = ((vm, balloon_target(vm, share)) for vm in _DYNAMIC_GUESTS.find(pool, host))
    return tuple((vm.ref, target) for vm, target in targets if target != vm.memory_target)


def _can_balloon(pool: Pool, vm: Vm) -> bool:
    kind, is_offline = VmOperation.CHANGING_MEMORY_LIVE, pool.is_host_offline(vm)
    return operation_error(vm, kind, is_host_offline=is_offline) is None


def _accept_balloon(pool: Pool, vm: Vm, target: int, context: Context) -> list[ev.Event]:
    """Return the events that start ballooning the guest to `target` bytes, and record the target."""
    vm_context = replace(
        context,
        command_id=f"{context.command_id}/{vm.uuid}",
        label=f"memory of {vm.config.name_label}",
    )
    requested, metrics = args.Balloon(target=target), pool.vm_metrics[vm.metrics]
    # Record the target immediately, so that it is not retried if the host or the guest fails to
    # apply it.
    tuned = ev.VmResourcesChanged(
        vm=vm.ref,
        memory_actual=metrics.memory_actual,
        vcpus=metrics.VCPUs_number,
        memory_target=target,
    )
    kind = VmOperation.CHANGING_MEMORY_LIVE
    return [accept(vm, kind, vm_context, host=vm.resident_on, arguments=requested), tuned]
