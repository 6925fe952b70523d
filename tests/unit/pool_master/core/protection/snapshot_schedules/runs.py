"""A pool with a snapshot schedule, and the controller that runs it."""

from typing import Any, Final

from pool_master.core.protection.snapshot_schedules.runs import decide_snapshots
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.vm import Vm
from shared.protocol.messages import CommandFailed, CommandSucceeded
from shared.xenapi.refs import VmRef, VmssRef, derive_ref
from tests.support.controllers import ROUNDS_MAX, run_until_stable
from tests.support.facts import VM
from tests.support.spec import Example
from tests.support.storage import a_disk, disk_observation, storage_observation

HOUR_S: Final = 3_600
VMSS: Final = VmssRef(derive_ref("c1", "VMSS"))
HOURLY: Final[dict[str, Any]] = {
    "name_label": "often",
    "type": "snapshot",
    "frequency": "hourly",
    "retained_snapshots": "2",
}


def scheduled(**changes: Any) -> Example:
    """A halted VM with a disk, and its schedule."""
    example = a_disk(hosts=1).when_called("VMSS.create", HOURLY | changes).then_apply()
    return example.when_called("VM.set_snapshot_schedule", VM, VMSS).then_apply()


def work(example: Example, fails_with: str = "") -> None:
    """The leader and the host do all that there is to do."""
    run_until_stable(example, decide_snapshots)
    for _ in range(ROUNDS_MAX):
        it = next(iter(example.pool.in_flight(StorageOperationRecord).values()), None)
        if it is None:
            return
        about: Any = {"command_id": it.command_id, "task": it.task, "vm_uuid": "", "incarnation": 0}
        seen = storage_observation(*(disk_observation(new.uuid) for new in it.new_disks))
        failed = CommandFailed(**about, code=fails_with)
        example.when_host_reports(
            failed if fails_with else CommandSucceeded(**about, storage=seen)
        ).then_apply()
        run_until_stable(example, decide_snapshots)
    raise AssertionError("it never ends")


def snapshots(example: Example, vm: VmRef = VM) -> list[Vm]:
    return [example.vm(VmRef(ref)) for ref in example.pool.linked_refs("VM.snapshots", vm)]


def names(example: Example, vm: VmRef = VM) -> list[str]:
    found = (each.config.name_label for each in snapshots(example, vm))
    return [name.replace("often 2024-04-", "").removesuffix(" UTC") for name in found]


def hours(example: Example, count: int) -> None:
    for _ in range(count):
        work(example.after(HOUR_S))
