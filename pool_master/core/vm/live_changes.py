"""The saga for operations that change a running guest, such as its VCPUs or memory.

The operation's arguments hold the new settings under their field names. The VM's settings change
only after the host has succeeded, so a failure leaves them unchanged. Additional memory for the
guest is reserved while the operation runs (I8).
"""

from typing import Any, Final, assert_never

from pool_master.core.log import events as ev
from pool_master.core.rules.domains import events_after_success, is_current_target, is_domain_active
from pool_master.core.rules.hardware.sizes import withdraw_pending
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.vm.saga import Saga
from shared.protocol.messages import (
    DomainObservation,
    HostAction,
    SendSysrq,
    SendTrigger,
    SetDomainMemory,
    SetDomainScheduler,
    SetDomainVcpus,
)
from shared.xenapi.enums import VmOperation, VmTrigger


def _change_action(_pool: Pool, operation: Operation, _vm: Vm) -> HostAction:
    """Return the host action that applies the operation's change to the running guest."""
    arguments = operation.arguments
    assert isinstance(arguments, args.LiveArguments)
    match arguments:
        case args.Vcpus(VCPUs_at_startup=vcpus):
            return SetDomainVcpus(vcpus=vcpus)
        case args.Scheduler(params=params):
            return SetDomainScheduler(params=params)
        case args.Memory(memory_dynamic_max=target):
            return SetDomainMemory(target=target)
        case args.Balloon(target=target):
            return SetDomainMemory(target=target, is_awaited=False)
        case args.Sysrq(key=key):
            return SendSysrq(key=key)
        case args.Trigger(trigger=trigger):
            return SendTrigger(trigger=trigger)
    assert_never(arguments)


def _on_success(
    operation: Operation, vm: Vm, observation: DomainObservation | None
) -> list[ev.Event]:
    """Return the events that record a change which the host has applied.

    They store the new settings and the guest's observed size, or record a reset as a reboot. If the
    domain is no longer active, they record its state instead.
    """
    if observation is not None and not is_domain_active(observation):
        return events_after_success(operation, vm, observation)
    if not is_current_target(operation, vm):
        observation = None  # The observed domain no longer belongs to the VM.
    settings: list[ev.Event] = []
    target = 0
    match operation.arguments:
        case args.Vcpus(VCPUs_at_startup=vcpus):
            settings = [
                set_vm_field(vm, "VCPUs_at_startup", vcpus),
                *withdraw_pending(vm, vcpus=True),
            ]
        case args.Scheduler(params=params):
            settings = [
                ev.MapKeySet(
                    object_class="VM", ref=vm.ref, field="VCPUs_params", key=key, value=value
                )
                for key, value in params.items()
            ]
        case args.Memory(memory_dynamic_min=minimum, memory_dynamic_max=target):
            settings = [
                set_vm_field(vm, "memory_dynamic_min", minimum),
                set_vm_field(vm, "memory_dynamic_max", target),
            ]
        case args.Balloon(target=target):
            pass
        case args.Trigger(trigger=VmTrigger.RESET):
            return [ev.VmRebooted(vm=vm.ref)] if observation is not None else []
        case _:
            return []
    if observation is None:
        return settings
    tuned = ev.VmResourcesChanged(
        vm=vm.ref,
        memory_actual=observation.memory_actual,
        vcpus=observation.vcpus,
        memory_target=target,
    )
    return [*settings, tuned]


LIVE_CHANGE: Final = Saga(
    operations=(
        VmOperation.CHANGING_VCPUS_LIVE,
        VmOperation.CHANGING_MEMORY_LIVE,
        VmOperation.CHANGING_DYNAMIC_RANGE,
        VmOperation.SEND_SYSRQ,
        VmOperation.SEND_TRIGGER,
    ),
    steps=(_change_action,),
    effect=_on_success,
)


def set_vm_field(vm: Vm, field: str, value: Any) -> ev.FieldSet:
    """Return the event that sets a field of a VM."""
    return ev.FieldSet(object_class="VM", ref=vm.ref, field=field, value=value)
