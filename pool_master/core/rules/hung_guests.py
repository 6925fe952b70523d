"""The state of a VM whose QEMU process does not respond, and its remedy.

See docs/design/host-health.md#a-hung-qemu.
"""

from pool_master.core.state.vm import Vm
from shared.xenapi.enums import PowerState


def is_hung(vm: Vm) -> bool:
    """Return whether the VM's current QEMU process is recorded as unresponsive."""
    has_process = vm.power_state in {PowerState.RUNNING, PowerState.PAUSED}
    return has_process and vm.hung_incarnation == vm.incarnation > 0


def describe_hang_remedy(vm: Vm) -> str:
    """Return the advice for a VM that is not responding, without the final full stop."""
    return (
        "Its QEMU process hangs, or waits for storage. If its storage is stalled, repair that, and "
        f"the VM continues. Otherwise run `vmpool vm stop {vm.uuid} --force`, which loses the "
        "guest's unsaved data, and start the VM again"
    )
