"""Two model pools between which a VM migrates: their event logs and their real guests.

Each pool decides from its own event log. Only requests, responses and guests pass between them.
"""

from dataclasses import dataclass, field
from typing import Any, Final

from pool_master.core.cross_pool.incoming import build_response, decide_request
from pool_master.core.cross_pool.migrate_send import (
    CROSS_POOL_CAPABILITY,
    MigrationRequest,
    MigrationResponse,
    Stage,
)
from pool_master.core.cross_pool.outgoing import (
    build_request,
    decide_response,
    disks_to_export,
    refusal_response,
)
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.recovery.reset import reset
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.state.task import Operation
from shared.protocol.codec import datetime_from_us, decode, encode
from shared.protocol.messages import CommandSucceeded, CommitMigration
from shared.protocol.vtpm import VTPM
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import HostIsLive, XenApiError
from shared.xenapi.refs import NULL_HOST, SrRef, TaskRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import VDI, an_sr, vbd_created, vdi_created

THERE: Final = SrRef(derive_ref("there", "SR"))
TICKET: Final[dict[str, str]] = {
    "host": HOST_3,
    "ticket": "secret",
    "hardware-version": "3",
    "masters": "https://there",
    "protocol": "1",
}
# Its reference in the other pool.
VM_THERE: Final = MigrationRequest(ticket=TICKET["ticket"], move=task(1), stage=Stage.COMMIT).vm
SEND: Final[tuple[Any, ...]] = ("VM.migrate_send", VM, TICKET, True, {VDI: THERE}, {}, {}, {})


def leaving(*more: ev.Event) -> Example:
    """A pool whose running VM has a disk."""
    return resting(vm_started(), *more)


def resting(*more: ev.Event) -> Example:
    """A pool whose Halted VM has a disk."""
    return given(
        *a_pool(2, capabilities=(STORAGE_MIGRATION_CAPABILITY, CROSS_POOL_CAPABILITY, VTPM)),
        *an_sr(1),
        vdi_created(),
        vm_created(),
        vbd_created(),
        *more,
    )


def receiving(*more: ev.Event) -> Example:
    """Another pool, whose third host has an SR."""
    return given(
        *a_pool(3, capabilities=(STORAGE_MIGRATION_CAPABILITY, VTPM)), *an_sr(3, sr=THERE), *more
    )


@dataclass
class TwoPools:
    """The pool that the VM leaves, `here`, and the other one; `copy` is what the host there has of the guest."""

    here: Example = field(default_factory=leaving)
    there: Example = field(default_factory=receiving)
    runs_here: bool = True
    is_running_remotely: bool = False
    has_copy: bool = False

    def send(self, *call: Any) -> TwoPools:
        """Begin the migration."""
        self.here.when_called(*(call or SEND)).then_apply()
        return self

    @property
    def operation(self) -> Operation | None:
        """The migration in the pool that the VM leaves."""
        return self.here.pool.in_flight(Operation).get(task(1))

    @property
    def coming(self) -> Operation | None:
        """The migration in the other pool."""
        found = [*self.there.pool.in_flight(Operation).values()]
        return found[0] if found else None

    def ask(
        self, stage: Stage | None = None, *, is_answered: bool = True
    ) -> MigrationResponse | None:
        """The leader here asks the one there, who answers; that may be lost."""
        if self.operation is None:
            return None
        urls = dict.fromkeys(disks_to_export(self.here.pool, self.operation), "nbd://here/disk")
        request = build_request(self.here.pool, self.operation, contents=urls)
        if stage is not None:
            request = MigrationRequest(ticket=request.ticket, move=request.move, stage=stage)
        answer = self.answer(decode(encode(request), MigrationRequest))
        if is_answered:
            self.hear(request.stage, answer)
        return answer

    def hear(self, stage: Stage, answer: MigrationResponse) -> None:
        """The leader here takes note of an answer."""
        answer = decode(encode(answer), MigrationResponse)
        self.here.record(decide_response(self.here.pool, task(1), stage, answer))

    def answer(self, request: MigrationRequest) -> MigrationResponse:
        """The leader there decides."""
        now = datetime_from_us(self.there.now_us)
        actor = self.there.actor
        context = Context(command_id=request.identity, now=now, actor=actor, label="migration")
        pool = self.there.pool
        try:
            self.there.record(decide_request(pool, request, HOST_3, context))
        except XenApiError as error:
            return refusal_response(error)
        return build_response(pool, request, TaskRef(derive_ref(request.identity, "task")))

    # --- the hosts

    def host_there_works(self) -> None:
        """The host there does what its pool wants, and says so."""
        operation = self.coming
        if operation is None or not (planned := plan_commands(self.there.pool, [operation.task])):
            return
        observation = None
        if isinstance(planned[0][1].action, CommitMigration):
            self.is_running_remotely, self.has_copy = (
                self.is_running_remotely or self.has_copy,
                False,
            )
            observation = domain_observation() if self.is_running_remotely else None
        body = CommandSucceeded(
            command_id=operation.command_id,
            task=operation.task,
            vm_uuid=VM_UUID,
            incarnation=operation.incarnation,
            observation=observation,
        )
        self.there.when_host_reports(body, number=3).then_apply()

    def guest_moves(self) -> None:
        """The guest is handed over: it is there, paused."""
        if self._is_moving():
            self.runs_here, self.has_copy = False, True

    def hand_over_fails(self, *, has_arrived: bool = True) -> None:
        """The guest keeps running here, although a complete copy may have arrived."""
        if self._is_moving() and self.runs_here:
            self.has_copy = has_arrived
            self.here.when_failed(
                1, "VM_MIGRATE_FAILED", observation=domain_observation()
            ).then_apply()

    def host_here_reports(self) -> None:
        """The host here says that nothing of the guest is left."""
        if self._is_moving() and not self.runs_here:
            self.here.when_done(1).then_apply()

    def copies_are_dropped(self) -> None:
        """Hosts remove what their pool does not want."""
        if self.there.pool.stale_domains:
            self.has_copy = self.is_running_remotely = False

    def _is_moving(self) -> bool:
        return self.operation is not None and bool(plan_commands(self.here.pool, [task(1)]))

    # --- misfortunes

    def lose_host_here(self) -> None:
        """The VM's host fails."""
        if self.here.pool.may_run_guests(HOST):
            self.runs_here = False
            self.here.when_lost(HOST).then_apply()

    def lose_host_there(self) -> None:
        """The host that receives the guest fails."""
        if self.there.pool.may_run_guests(HOST_3):
            self.has_copy = self.is_running_remotely = False
            self.there.when_lost(HOST_3).then_apply()

    def cancel(self) -> None:
        """A client cancels the migration; its host stops if the guest is still here."""
        if self.operation is None or self.operation.is_cancelling:
            return
        self.here.record([ev.CancelRequested(task=task(1))])
        if self._is_moving() and self.runs_here:
            self.here.when_failed(
                1, "TASK_CANCELLED", task(1), observation=domain_observation()
            ).then_apply()

    def last_request(self, stage: Stage) -> MigrationRequest:
        """A question of the leader here about the migration, which may have ended."""
        return MigrationRequest(ticket=TICKET["ticket"], move=task(1), stage=stage)

    def abandon(self) -> None:
        """Tell the other pool that the migration has failed, if it failed before the hand-over."""
        ended = self.here.pool.tasks[task(1)]
        if self.operation is None and ended.error_info and VM in self.here.pool.vms:
            self.answer(self.last_request(Stage.ABANDON))

    def start_again(self) -> None:
        """Start the VM on the other host of this pool, if the pool allows that."""
        self.here.record(_reset(self.here))
        vm = self.here.pool.vms.get(VM)
        if vm is None or operation_error(vm, VmOperation.START_ON) is not None:
            return
        self.runs_here = True
        self.here.record([vm_started(host=HOST_2, incarnation=vm.last_incarnation + 1)])


def _reset(example: Example) -> list[ev.Event]:
    """What high availability does about the VM of a lost host."""
    vm = example.pool.vms.get(VM)
    try:
        return [] if vm is None or vm.resident_on == NULL_HOST else reset(example.pool, vm)
    except HostIsLive:
        return []
