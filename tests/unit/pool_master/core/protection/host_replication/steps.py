"""Runs the replication controller, and carries out its operations as hosts do."""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.protection.host_replication.controller import (
    decide_replication,
    decide_reversals,
)
from pool_master.core.protection.status import decide_overdue_replicas
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state.arguments import Transfer
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from shared.protocol.messages import CommandSucceeded, HostAction
from shared.protocol.storage import (
    CreateDisks,
    DiskObservation,
    ImportDisk,
    SnapshotLiveDisks,
    StorageObservation,
)
from shared.xenapi.refs import NULL, SrRef, derive_ref
from tests.support.facts import GIB, VM, a_pool, vm_created, vm_started
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created

THERE: Final = SrRef(derive_ref("there", "SR"))
THIRD: Final = SrRef(derive_ref("third", "SR"))
EVERY: Final = 60


def ordered(max_loss: int = 0) -> Example:
    """A running VM on a disk of host 1, of which host 2 is to have a copy."""
    example = given(
        *a_pool(2, capabilities=(LIVE_SNAPSHOT_CAPABILITY, STORAGE_MIGRATION_CAPABILITY)),
        *an_sr(1),
        *an_sr(2, sr=THERE),
        vm_created(),
        vdi_created(),
        vbd_created(),
        vm_started(),
    )
    return example.when_called("VM.replicate", VM, NULL, NULL, EVERY, max_loss).then_apply()


def step(example: Example) -> list[ev.Event]:
    """The leader looks what is next."""
    found = []
    for decide in (decide_reversals, decide_replication, decide_overdue_replicas):
        context = example.next_context("copies")
        events = decide(example.pool, context)
        example.record(events, command_id=context.command_id)
        found += events
    return found


def _done(example: Example, operation: StorageOperationRecord) -> None:
    """Its host carries out an operation, as the action says."""
    (_, command), *_ = plan_commands(example.pool, [operation.task])
    action = command.action
    disks: tuple[DiskObservation, ...] = ()
    if isinstance(action, CreateDisks | SnapshotLiveDisks):
        disks = tuple(
            DiskObservation(location=x.name, virtual_size=x.size, physical_utilisation=4096)
            for x in action.specs
        )
    if isinstance(action, ImportDisk):
        assert isinstance(operation.arguments, Transfer)
        sent = example.pool.in_flight(StorageOperationRecord)[operation.arguments.sender]
        uuid = example.pool.vdis[sent.vdi].uuid
        disks = (
            DiskObservation(
                location=action.location,
                virtual_size=action.size,
                physical_utilisation=8192,
                content=uuid,
            ),
        )
    seen = StorageObservation(physical_size=100 * GIB, physical_utilisation=GIB, disks=disks)
    body = CommandSucceeded(
        command_id=command.command_id, task=command.task, vm_uuid="", incarnation=0, storage=seen
    )
    number = int(example.pool.hosts[operation.host].name_label.removeprefix("host-"))
    example.when_host_reports(body, number=number).then_apply()


def work(example: Example) -> list[HostAction]:
    """The hosts carry out what they were told, which is returned."""
    told: list[HostAction] = []
    running = example.pool.in_flight(StorageOperationRecord).values()
    # Imports first: the export is what they get.
    for operation in sorted(running, key=lambda x: x.kind is StorageTask.EXPORT):
        (_, command), *_ = plan_commands(example.pool, [operation.task])
        told.append(command.action)
        _done(example, operation)
    return told


def go_on(example: Example, steps_max: int = 40) -> list[HostAction]:
    """Leader and hosts work until nothing is left to do; return what the hosts were told."""
    told: list[HostAction] = []
    for _ in range(steps_max):
        events = step(example)
        actions = work(example)
        if not (events or actions):
            return told
        told += actions
    raise AssertionError("it never ends")
