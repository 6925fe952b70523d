"""API methods for a running guest: VCPU count, scheduler parameters, SysRq and triggers.

vmpool implements all of them, whereas current xapi returns NOT_IMPLEMENTED for most.
"""

import re
from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import operation
from pool_master.core.schema.ranges import validate_keys
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.vm.operations import accept, host_for_operation
from shared.hardware.key_rules import VCPU_PARAMETERS
from shared.limits.ranges import VCPUS_RANGE
from shared.xenapi.enums import Role, VmOperation, VmTrigger
from shared.xenapi.errors import InvalidValue, MapDuplicateKey

LIVE_VCPU_RULE: Final = "VCPU values must satisfy: 0 < VCPUs ≤ VCPUs_max"
SYSRQ_KEY: Final = re.compile(r"[0-9a-z]")


@call(operation, operation=VmOperation.CHANGING_VCPUS_LIVE, role=Role.VM_ADMIN)
def set_VCPUs_number_live(
    pool: Pool, context: Context, self: Vm, nvcpu: Annotated[int, VCPUS_RANGE]
) -> list[ev.Event]:
    """Set the number of VCPUs of the running VM, and also its VCPUs_at_startup.

    A value outside 1 to `VCPUs_max` is INVALID_VALUE.
    """
    host = host_for_operation(pool, self, VmOperation.CHANGING_VCPUS_LIVE)
    if not 1 <= nvcpu <= self.config.VCPUs_max:
        raise InvalidValue(LIVE_VCPU_RULE, nvcpu)
    requested = args.Vcpus(VCPUs_at_startup=nvcpu)
    kind = VmOperation.CHANGING_VCPUS_LIVE
    return [accept(self, kind, context, host=host, arguments=requested)]


@call(operation, operation=VmOperation.CHANGING_VCPUS_LIVE, role=Role.VM_ADMIN)
def add_to_VCPUs_params_live(
    pool: Pool, context: Context, self: Vm, key: str, value: str
) -> list[ev.Event]:
    """Add the given key-value pair to VM.VCPUs_params, and apply that value on the running VM.

    The key is `weight`, `cap` or `mask` (INVALID_VALUE). An existing key must be removed first
    (MAP_DUPLICATE_KEY).
    """
    host = host_for_operation(pool, self, VmOperation.CHANGING_VCPUS_LIVE)
    # XenAPI accepts any key. Hosts could not apply other keys, so they are refused.
    if key not in VCPU_PARAMETERS:
        raise InvalidValue("VCPUs_params", key)
    if not value:
        raise InvalidValue(f"VCPUs_params:{key}", value)
    validate_keys("VCPUs_params", VCPU_PARAMETERS, {key: value})
    if key in self.config.VCPUs_params:
        raise MapDuplicateKey("VM", "VCPUs_params", self.ref, key)
    requested = args.Scheduler(params={key: value})
    kind = VmOperation.CHANGING_VCPUS_LIVE
    return [accept(self, kind, context, host=host, arguments=requested)]


@call(operation, operation=VmOperation.SEND_SYSRQ, role=Role.POOL_ADMIN)
def send_sysrq(pool: Pool, context: Context, vm: Vm, key: str) -> list[ev.Event]:
    """Send the given key, a single character, as a SysRq to this VM, which must be Running.

    The host presses Alt, SysRq and the key, a letter or digit, on the guest's keyboard.
    """
    host = host_for_operation(pool, vm, VmOperation.SEND_SYSRQ)
    key = key.lower()
    if not SYSRQ_KEY.fullmatch(key):
        raise InvalidValue("key", key)
    kind, requested = VmOperation.SEND_SYSRQ, args.Sysrq(key=key)
    return [accept(vm, kind, context, host=host, arguments=requested)]


@call(
    operation,
    operation=VmOperation.SEND_TRIGGER,
    role=Role.POOL_ADMIN,
    errors=("VALUE_NOT_SUPPORTED",),
)
def send_trigger(pool: Pool, context: Context, vm: Vm, trigger: str) -> list[ev.Event]:
    """Send the named trigger (nmi, reset, power or sleep) to this Running VM.

    The trigger init fails with VALUE_NOT_SUPPORTED, because libvirt cannot send it. An unknown
    trigger is INVALID_VALUE. `sleep` needs the guest agent and S3
    (docs/reference/virtual-hardware.md#sleep-states).
    """
    host = host_for_operation(pool, vm, VmOperation.SEND_TRIGGER)
    if trigger not in tuple(VmTrigger):
        raise InvalidValue("trigger", trigger)
    kind, requested = VmOperation.SEND_TRIGGER, args.Trigger(trigger=VmTrigger(trigger))
    return [accept(vm, kind, context, host=host, arguments=requested)]
