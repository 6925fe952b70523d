"""Random disk operations leave nothing behind, and never give a disk two writers."""

from typing import Any, Final

from hypothesis import example, settings
from hypothesis import given as with_any
from hypothesis import strategies as st

from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.rules.storage.disks import children_of, layers_of, vbds_of_vm
from pool_master.core.rules.storage.merges import cancel_blocking_merges, merges_in_flight
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.state.task import DeviceOperation, Operation
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY, LIVE_TASKS
from pool_master.core.vm.reverting import decide_reverts
from shared.protocol.messages import AttachedDisk, CommandFailed, CommandSucceeded
from shared.protocol.storage import CopyLiveDisks, CreateDisks, SnapshotLiveDisks
from shared.xenapi.enums import PowerState, VbdMode
from shared.xenapi.refs import NULL
from tests.support.facts import (
    GIB,
    HOST,
    MASTER,
    OTHER_VM,
    config,
    domain_observation,
    host_described,
)
from tests.support.merges import coalesce
from tests.support.spec import Example, Outcome
from tests.support.storage import (
    OTHER_VBD,
    SR,
    a_disk,
    disk_observation,
    storage_observation,
    vbd_created,
    vbd_record,
    vdi_record,
)

CALLS: Final = (
    "VM.create",
    "VM.destroy",
    "VM.start",
    "VM.hard_shutdown",
    "VM.clone",
    "VM.copy",
    "VM.snapshot",
    "VM.revert",
    "VDI.create",
    "VDI.destroy",
    "VDI.clone",
    "VDI.snapshot",
    "VDI.resize",
    "VBD.create",
    "VBD.destroy",
    "VBD.plug",
    "VBD.unplug",
    *("host answers",) * 5,
    "host fails",
    *("coalesce",) * 3,
)
WITH_GUEST: Final = (*LIVE_TASKS, StorageTask.MERGE)


class World:
    """A pool with one host and two VMs that have one disk; clients pick from what is there."""

    def __init__(self) -> None:
        able = host_described(1, capabilities=(LIVE_SNAPSHOT_CAPABILITY,))
        self.example: Example = a_disk(vbd_created(OTHER_VBD, vm=OTHER_VM), able, hosts=1)

    @property
    def pool(self) -> Any:
        return self.example.pool

    def step(self, call: str, choice: int) -> None:
        if call.startswith("host"):
            self.answer(choice, goes_well=call == "host answers")
        elif call == "coalesce":
            coalesce(self.example.after(1))
        elif (arguments := self._arguments(call, choice)) is not None:
            self._take(self.example.when_called(call, *arguments))
        self.look()
        self.check()

    def look(self) -> None:
        """Let the leader continue the reverts whose VMs are shut down."""
        if events := decide_reverts(self.pool, self.example.next_context("revert")):
            self.example.record(events, MASTER)

    def _take(self, outcome: Outcome) -> None:
        if outcome.refusal is None:
            outcome.then_apply()
        else:
            self.example.record(cancel_blocking_merges(self.pool, outcome.refusal), MASTER)

    def _arguments(self, call: str, choice: int) -> tuple[Any, ...] | None:
        of_class = {"VM": self.pool.vms, "VDI": self.pool.vdis, "VBD": self.pool.vbds}
        table = list(of_class[call.partition(".")[0]])
        match call:
            case "VM.create":
                wanted = config()
                return ({name: getattr(wanted, name) for name in wanted.__struct_fields__},)
            case "VDI.create":
                return (vdi_record(),)
            case "VBD.create":
                vms, vdis = list(self.pool.vms), list(self.pool.vdis)
                if not vms or not vdis:
                    return None
                pair = (vms[choice % len(vms)], vdis[choice // 3 % len(vdis)])
                return (vbd_record(*pair),)
            case _:
                pass
        if not table:
            return None
        picked = table[choice % len(table)]
        more = {
            "VM.start": (False, False),
            "VM.clone": ("twin",),
            "VM.copy": ("copy", SR),
            "VM.snapshot": ("kept", []),
            "VDI.clone": ({},),
            "VDI.snapshot": ({},),
            "VDI.resize": (str(2 * GIB),),
        }
        return (picked, *more.get(call, ()))

    def answer(self, choice: int, *, goes_well: bool) -> None:
        # Those on storage first: what is to be cleared is mostly theirs.
        on_storage = self.pool.in_flight(StorageOperationRecord)
        told = [task for task, each in on_storage.items() if not each.awaits_shutdown]
        pending = [*told, *(task for task in self.pool.operations if task not in on_storage)]
        if not pending:
            return
        operation = self.pool.operations[pending[choice % len(pending)]]
        if isinstance(operation, StorageOperationRecord):
            self._answer_storage(operation, goes_well=goes_well)
        elif isinstance(operation, DeviceOperation):
            self._answer_device(operation, goes_well=goes_well)
        elif isinstance(operation, Operation):
            self._answer_vm(operation, goes_well=goes_well)
        self.look()

    def _answer_vm(self, operation: Operation, *, goes_well: bool) -> None:
        vm = self.pool.vms[operation.vm]
        about: dict[str, Any] = {
            "command_id": operation.command_id,
            "task": operation.task,
            "vm_uuid": vm.uuid,
            "incarnation": operation.incarnation,
        }
        shown = domain_observation(incarnation=operation.incarnation, uuid=vm.uuid)
        body: CommandSucceeded | CommandFailed
        if goes_well:
            is_start = operation.kind == "start"
            body = CommandSucceeded(**about, observation=shown if is_start else None)
        else:
            body = CommandFailed(**about, code="INTERNAL_ERROR", was_started=False)
        self._take(self.example.when_host_reports(body))

    def _answer_storage(self, operation: StorageOperationRecord, *, goes_well: bool) -> None:
        # Not every one is a client's: what a revert replaces is destroyed by operations of their
        # own.
        about: dict[str, Any] = {
            "command_id": operation.command_id,
            "task": operation.task,
            "vm_uuid": "",
            "incarnation": 0,
        }
        body: CommandSucceeded | CommandFailed
        if goes_well:
            body = CommandSucceeded(
                **about, storage=storage_observation(*self._disks(operation.task))
            )
        else:
            body = CommandFailed(**about, code="SR_BACKEND_FAILURE", parameters=("", "", "no"))
        self._take(self.example.when_host_reports(body))

    def _answer_device(self, operation: Any, *, goes_well: bool) -> None:
        vm = self.pool.vms.get(operation.vm)
        about: dict[str, Any] = {
            "command_id": operation.command_id,
            "task": operation.task,
            "vm_uuid": "" if vm is None else vm.uuid,
            "incarnation": operation.incarnation,
        }
        if not goes_well or vm is None or vm.incarnation != operation.incarnation:
            failed = CommandFailed(**about, code="VM_BAD_POWER_STATE")
            self._take(self.example.when_host_reports(failed))
            return
        held = [x.device for x in vbds_of_vm(self.pool, vm.ref) if x.currently_attached]
        is_plug = operation.operation == "plug"
        names = [*held, operation.name] if is_plug else [x for x in held if x != operation.name]
        assert len(dict.fromkeys(names)) == len(names)
        shown = domain_observation(
            incarnation=vm.incarnation,
            uuid=vm.uuid,
            disks=tuple(AttachedDisk(device=name) for name in names),
        )
        self._take(self.example.when_host_reports(CommandSucceeded(**about, observation=shown)))

    def _disks(self, task: Any) -> list[Any]:
        ((_, command), *_) = plan_commands(self.pool, [task])
        if isinstance(command.action, CreateDisks | CopyLiveDisks | SnapshotLiveDisks):
            names = [x for order in command.action.specs for x in (order.base, order.name) if x]
            return [disk_observation(name) for name in names]
        return [disk_observation("any", 2 * GIB)]

    def check(self) -> None:
        pool = self.pool
        for vdi in pool.vdis.values():
            vbds = [vbd for vbd in pool.vbds.values() if vdi.ref == vbd.config.VDI]
            attached = [vbd for vbd in vbds if vbd.currently_attached]
            writers = [vbd for vbd in attached if vbd.config.mode is VbdMode.RW]
            assert len(writers) <= 1
            marks = vdi.current_operations
            assert not attached or all(pool.operations[task].kind in WITH_GUEST for task in marks)
            assert vdi.parent == "OpaqueRef:NULL" or vdi.parent in pool.vdis
            assert all(task in pool.operations for task in vdi.current_operations)
        for vbd in pool.vbds.values():
            vm = pool.vms[vbd.config.VM]
            assert not (vbd.currently_attached and vm.power_state is PowerState.HALTED)
            assert vbd.config.VDI in pool.vdis
        for vm in pool.vms.values():
            assert vm.parent == NULL or vm.parent in pool.vms
            assert vm.snapshot_of == NULL or vm.ref in pool.linked_refs(
                "VM.snapshots", vm.snapshot_of
            )
        for base in pool.vdis.values():
            if not (base.managed or base.current_operations or base.merge_retry):
                assert pool.linked_refs("VDI.children", base.ref)
        assert all(
            each.awaits_shutdown or plan_commands(pool, [task])
            for task, each in pool.in_flight(StorageOperationRecord).items()
        )
        for merge in merges_in_flight(pool):
            self._check_merge(merge)

    def _check_merge(self, merge: Any) -> None:
        """Check that a merge has locked every disk that depends on its images."""
        if merge.step:
            return
        pool, top = self.pool, self.pool.vdis[merge.vdi]
        lower = top if merge.arguments.is_pull else pool.vdis[top.parent]
        assert not top.managed
        assert not lower.managed
        assert len(children_of(pool, lower.ref)) == 1
        for disk in pool.vdis.values():
            if disk.managed and lower in layers_of(pool, disk):
                assert list(disk.current_operations) == [merge.task]

    def end_faults(self) -> None:
        """Let all operations succeed, and all merges that the controller then starts."""
        for _ in range(400):
            if not coalesce(self.example.after(3_600)).pool.operations:
                return
            self.answer(0, goes_well=True)
            self.check()
        raise AssertionError("the merges do not end")

    def clear(self) -> None:
        """Let everything end well, and destroy all that is there."""
        self.end_faults()
        for vm in self.example.guests:
            if self.pool.vms[vm].power_state is not PowerState.HALTED:
                self.example.when_called("VM.hard_shutdown", vm).then_apply()
                self.answer(0, goes_well=True)
        self.end_faults()
        # Each image is a branching point or directly below a disk, which bounds the depth.
        for image in self.pool.vdis.values():
            children = [self.pool.vdis[ref] for ref in children_of(self.pool, image.ref)]
            assert image.managed or len(children) > 1 or children[0].is_pristine
        for vm in self.example.guests:
            self.example.when_called("VM.destroy", vm).then_apply()
        while disks := [x.ref for x in self.pool.vdis.values() if x.managed]:
            self.example.when_called("VDI.destroy", disks[0]).then_apply()
            while self.pool.in_flight(StorageOperationRecord):
                self.answer(0, goes_well=True)


TWO_STARTS: Final = [("VM.start", 0), ("VM.start", 1), ("host answers", 0), ("host answers", 0)]
A_REVERT: Final = [
    ("VM.snapshot", 0),
    ("host answers", 0),
    ("VM.revert", 2),
    ("host answers", 0),
    ("host answers", 0),
]
A_REVERT_OF_A_GUEST: Final = [
    *A_REVERT[:2],
    ("VM.start", 0),
    ("host answers", 0),
    ("VM.revert", 2),
    *[("host answers", 0)] * 3,
]
A_SNAPSHOT_OF_A_GUEST: Final = [
    ("VM.start", 0),
    ("host answers", 0),
    *[("VM.snapshot", 0), ("host answers", 0), ("host answers", 0)] * 2,
    ("VDI.clone", 0),
    *[("host answers", 0)] * 2,
]
# A start and a failure meet the merges of a chain whose snapshots are gone.
MERGES: Final = [
    *[("VDI.snapshot", 0), ("host answers", 0), ("VDI.resize", 0), ("host answers", 0)],
    *[("VM.start", 0), ("host answers", 0), ("VM.hard_shutdown", 0), ("host answers", 0)],
    *[("VDI.snapshot", 0), ("host answers", 0), ("VDI.destroy", 2), ("host answers", 0)],
    *[("coalesce", 0), ("VM.start", 0), ("host fails", 0), ("coalesce", 0)],
    *[("host answers", 0), ("host fails", 0)],
]
A_CLONE: Final = [("VM.clone", 0), ("host answers", 0), ("VDI.clone", 0), ("host answers", 0)]


@settings(deadline=None)
@example(TWO_STARTS)
@example(A_CLONE)
@example(MERGES)
@example(A_SNAPSHOT_OF_A_GUEST)
@example(A_REVERT)
@example(A_REVERT_OF_A_GUEST)
@with_any(st.lists(st.tuples(st.sampled_from(CALLS), st.integers(0, 60)), min_size=20, max_size=60))
def test_no_sequence_of_disk_operations_leaves_anything_behind(
    steps: list[tuple[str, int]],
) -> None:
    world = World()
    for call, choice in steps:
        world.step(call, choice)
    world.clear()
    pool = world.pool
    assert not pool.vdis
    assert not pool.vbds
    assert not pool.operations
    assert not pool.residents_of(HOST)
    assert [kind for kind, _ in pool.links] == [
        "host.host_CPUs",
        "SR.PBDs",
        "host.PBDs",
    ]
