"""VM.pause and VM.unpause. A paused guest keeps its memory, but gets no CPU time."""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.domains import is_current_target
from pool_master.core.schema.datamodel import operation
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.vm.operations import accept, host_for_operation
from pool_master.core.vm.saga import Saga
from shared.protocol.messages import DomainObservation, PauseDomain, UnpauseDomain
from shared.xenapi.enums import PowerState, Role, VmOperation


@call(operation, operation=VmOperation.PAUSE, role=Role.VM_OPERATOR)
def pause(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Pause the specified VM, which must be Running.

    The VM keeps its host and its memory.
    """
    kind = VmOperation.PAUSE
    return [accept(vm, kind, context, host=host_for_operation(pool, vm, kind))]


@call(operation, operation=VmOperation.UNPAUSE, role=Role.VM_OPERATOR)
def unpause(pool: Pool, context: Context, vm: Vm) -> list[ev.Event]:
    """Resume the specified VM, which must be Paused."""
    kind = VmOperation.UNPAUSE
    return [accept(vm, kind, context, host=host_for_operation(pool, vm, kind))]


def _on_pause_success(
    operation: Operation, vm: Vm, _observation: DomainObservation | None
) -> list[ev.Event]:
    is_new = vm.power_state is PowerState.RUNNING and is_current_target(operation, vm)
    return [ev.VmPaused(vm=vm.ref)] if is_new else []


def _on_unpause_success(
    operation: Operation, vm: Vm, _observation: DomainObservation | None
) -> list[ev.Event]:
    is_new = vm.power_state is PowerState.PAUSED and is_current_target(operation, vm)
    return [ev.VmUnpaused(vm=vm.ref)] if is_new else []


PAUSE: Final = Saga(
    operations=(VmOperation.PAUSE,), steps=(lambda *_: PauseDomain(),), effect=_on_pause_success
)
UNPAUSE: Final = Saga(
    operations=(VmOperation.UNPAUSE,),
    steps=(lambda *_: UnpauseDomain(),),
    effect=_on_unpause_success,
)
