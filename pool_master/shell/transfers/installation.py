"""Executes VM.install, which leaves either a complete VM or nothing (I55).

Problem: a new VM takes a dozen calls, and the client or the leader can die after any of them.

Mechanism: the leader makes these calls itself, with the user's rights (core/vm/installation). It
first makes all of them on a fork of the pool, where every host operation succeeds immediately. This
trial finds bad input before anything exists. It then commits one step after the other.

Safety:
- The commit that starts to create an object also records it in the task. Unless the task succeeds,
  any leader removes the recorded objects (core/vm/interrupted_transfers.py). No other object is
  ever recorded.
- Each commit checks that the task still belongs to this leader and has not been abandoned.
- The commit that completes the VM also ends the task.

The parameters may contain passwords, so they exist only in this leader's memory. The next leader
therefore fails the task instead of continuing it.

Until the last commit, the VM does not exist, is a template, or has its start blocked. Disks and
NICs are string maps, since XenAPI has no nested records. Uploads use the HTTP handlers, and a
client that is silent for a minute loses its installation. After a change of leader the task fails
with `INSTALLATION_INTERRUPTED`, and vmpool's clients start again. `VM.add_disk` is an installation
of one disk.

See docs/design/api.md#whole-vms-in-one-call.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, TypeVar

from pool_master.core.api.accounts.session import actor_of
from pool_master.core.api.classes import method_table
from pool_master.core.api.guards.scoped_access import assert_granted
from pool_master.core.api.guards.size_limits import assert_within_limits
from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.settled_pool import expected_disks
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.migration.moves import completion_events
from pool_master.core.reconciler.storage.new_disks import CREATE_DISKS
from pool_master.core.rules.access.replicator import IMPORT_DISK
from pool_master.core.rules.access.revocation import changed_subjects, subject_digests
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.rules.copying.seed_disks import seeds_of
from pool_master.core.rules.hardware.ovf_environment import (
    ENVIRONMENT_FIELD,
    ENVIRONMENT_FILE,
    ENVIRONMENT_LABEL,
)
from pool_master.core.rules.internal_errors import describe_exception
from pool_master.core.rules.lookup import task_of
from pool_master.core.rules.storage.disks import DISKS_MAX, disks_of, vdi_in
from pool_master.core.schema.datamodel import Audit
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask, Vdi
from pool_master.core.storage.operations import task_succeeded
from pool_master.core.storage.vdi import created_vdi
from pool_master.core.vm.cloning import sr_for_template_disk
from pool_master.core.vm.installation import steps
from pool_master.core.vm.installation.partitions import HEAD_BYTES, with_detected_hardware
from pool_master.core.vm.installation.plan import (
    SEED,
    NewDisk,
    Origin,
    Plan,
    call_id,
    copies_on_other_hosts,
    disk_field,
    installed_vm,
    plan_installation,
)
from pool_master.core.vm.installation.request import INSTALL, InstallVm, naming_field
from pool_master.core.vm.interrupted_transfers import (
    INSTALLATION_METHOD,
    active_task,
    decide_transfer_abandoned,
    new_objects,
    record_new_objects,
)
from pool_master.shell.api.async_calls import (
    RETRY_DELAY_MAX_S,
    RETRY_DELAY_MIN_S,
    wait_before_retry,
)
from pool_master.shell.api.caller import Caller, LeaderServices
from pool_master.shell.api.leader import LEADER_POLL_INTERVAL_S
from pool_master.shell.api.obstacles import remove_obstacle
from pool_master.shell.api.requester import Requester
from pool_master.shell.api.requests import parse_request
from pool_master.shell.http.peers import LocalRoot
from pool_master.shell.http.xmlrpc import value_text
from pool_master.shell.log.writer import Proposal, ProposalDropped
from pool_master.shell.transfers.access import TransferAccess, TransferCaller
from pool_master.shell.transfers.cloud_init import (
    SEED_BYTES_MAX,
    build_seed_image,
    seed_image_for,
    seed_name,
)
from pool_master.shell.transfers.new_disk import read_head, write_raw_image
from pool_master.shell.transfers.seed_addresses import imported_seeds
from shared.process.backoff import Backoff
from shared.process.event_loop import loop_time
from shared.protocol.storage import StorageObservation
from shared.xenapi import errors
from shared.xenapi.enums import TaskStatus
from shared.xenapi.installation import (
    UPLOAD_IDLE_TIMEOUT_S,
    UPLOADS_COMPLETE_KEY,
    UPLOADS_KEY,
)
from shared.xenapi.refs import NULL_TASK, TaskRef, VmRef

UPLOAD_POLL_INTERVAL_S: Final = 0.5
_NO_OBSERVATION: Final = StorageObservation(physical_size=0, physical_utilisation=0)
_Acceptance = StorageOperationAccepted | ev.MoveAccepted | ev.DeviceOperationAccepted
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Installations:
    """The implementation of VM.install for the API's dispatcher."""

    access: TransferAccess

    async def check(self, caller: Caller, request: InstallVm, services: LeaderServices) -> None:
        """Raise the error with which the installation would be refused now, except a conflict."""
        try:
            plan, _ = installer_for(self.access, caller, services).plan(request)
        except errors.XenApiError as error:
            if not error.retry_timeout_s:
                raise
        else:
            if plan.uploads and caller.label == caller.method:
                reason = f"uploads need the task that Async.{INSTALL} returns"
                disk = next(iter(plan.uploads.values()))
                raise errors.ValueNotSupported(f"{disk.field}.source", disk.source, reason)

    async def run(self, caller: Caller, request: InstallVm, services: LeaderServices) -> None:
        """Install the VM under the call's task, which exists. On any error, abandon the task."""
        await run_installer(self.access, caller, services, partial(_install, request=request))

    def result(self, _pool: Pool, _request: InstallVm, identity: str) -> VmRef:
        """Return the VM that the call with the ID `identity` has created."""
        return installed_vm(identity)


def installer_for(access: TransferAccess, caller: Caller, services: LeaderServices) -> Installer:
    """Return the installer for an API call, as a client that may write disks. It has no task."""
    requester = Requester(access.api, caller.session, services, IMPORT_DISK, Audit.NOTHING)
    transfer_caller = TransferCaller(access, requester, LocalRoot())
    return Installer(transfer_caller, caller.label, identity=caller.command_id)


async def run_installer(
    access: TransferAccess,
    caller: Caller,
    services: LeaderServices,
    work: Callable[[Installer], Awaitable[None]],
) -> None:
    """Run `work` under the call's task, which exists. On any error, abandon the task."""
    installer = installer_for(access, caller, services)
    installer.task = caller.context(services.now).task
    try:
        await work(installer)
    except errors.XenApiError as error:
        access.api.audit.record_failure(
            caller.session, services.writer, error.description, method=caller.method, target=""
        )
        await installer.abandon(error)
    except Exception as error:  # noqa: BLE001 - no caller would see the error
        services.writer.internal_errors.report(caller.label, error)
        await installer.abandon(errors.InternalError(describe_exception(error)))


async def _install(installer: Installer, request: InstallVm) -> None:
    plan, image = await installer.retry(partial(_prepare, installer, request))
    disk_steps = steps.disk_steps(plan)
    if not plan.uploads:
        installer.step_count = len(disk_steps) + len(steps.vm_steps(plan)) + 1
    await installer.commit_each(plan, disk_steps)
    await installer.write_environment(plan)
    if image:
        await write_raw_image(installer.caller, plan.vdi(plan.disks[-1]), image)
    if plan.uploads:
        await installer.wait_for_uploads(plan)
    if plan.disks and (plan.options.detect_firmware or plan.options.detect_OS):
        head = await read_head(installer.caller, plan.vdi(plan.disks[0]), HEAD_BYTES)
        plan = with_detected_hardware(plan, head)
    await installer.commit_each(plan, steps.vm_steps(plan))
    await installer.finish(plan, plan.vm, *await imported_seeds(installer.caller, plan))


async def _prepare(installer: Installer, request: InstallVm) -> tuple[Plan, bytes]:
    """Return a plan that has passed its trial, and the content of its seed disk, if any.

    The seed disk is the plan's last disk. It is in the SR of the VM's first disk, so that it does
    not restrict where the VM can run.
    """
    plan, pool = installer.plan(request)
    if plan.cloud_init is None:
        return plan, b""
    vm = pool.vms[plan.vm]
    srs = [*(vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)), plan.options.SR]
    sr = srs[0] if srs[0] in pool.srs else sr_for_template_disk(pool, "").ref
    former = await _template_seed(installer.caller, plan)
    image = await seed_image_for(installer.caller, pool, vm, plan.cloud_init, former=former)
    seed = NewDisk(field=SEED, name=seed_name(vm), sr=sr, size=len(image), is_bootable=False)
    plan = replace(plan, disks=(*plan.disks, seed))
    installer.try_out(plan)
    return plan, image


async def _template_seed(caller: TransferCaller, plan: Plan) -> bytes:
    """Return the content of the template's seed disk, or b"" if it has none."""
    template = caller.pool.vms.get(plan.template)
    seeds = seeds_of(caller.pool, template) if template else []
    return await read_head(caller, seeds[0].config.VDI, SEED_BYTES_MAX) if seeds else b""


def _assert_no_upload_failed(pool: Pool, vdis: list[Vdi], transfers: dict[TaskRef, Vdi]) -> None:
    """Raise VdiIoError if a disk is incomplete, or one of the tasks in `transfers` has failed.

    A host that first stores an image in a temporary file leaves the disk intact if that fails.
    """
    broken = [vdi for vdi in vdis if vdi.missing and not vdi.current_operations]
    for ref, vdi in transfers.items():
        if (task := pool.tasks.get(ref)) and task.status is TaskStatus.FAILURE:
            broken.append(vdi)
    if broken:
        raise errors.VdiIoError(f"the upload of {broken[0].config.name_label} has failed")


def imported_disk_context(caller: TransferCaller, ref: TaskRef) -> Context:
    """Return the context with which PUT /import_file creates the next disk of an installation.

    Raises:
        XenApiError: the task is not an installation of this user that waits for such a disk.
    """
    task, context = task_of(caller.pool, ref), caller.new_context()
    # VM.download_image also has such a task, but its disk must never belong to a user.
    is_installation = task.method == INSTALLATION_METHOD and task.name_label.endswith(INSTALL)
    if is_installation and task.owner.name == context.actor.name:
        awaited = active_task(caller.pool, ref).other_config.get(UPLOADS_KEY, "").split()
        for number in range(DISKS_MAX):
            command_id = call_id(task.command_id, disk_field(number), "VDI.create")
            vdi = created_vdi(disk_context := replace(context, command_id=command_id))
            if vdi in awaited and vdi not in caller.pool.vdis:
                return disk_context
    raise errors.OperationNotAllowed("the task is no installation of yours that waits for a file")


@dataclass(slots=True)
class Installer:
    """Tries out and commits the steps of installations under one task.

    Attributes:
        label: the cause with which the events are recorded.
        identity: the ID of the call, from which `plan` derives the new references.
        step_count: the number of steps, for the task's progress; 0 if they do not report any.
    """

    caller: TransferCaller
    label: str
    task: TaskRef = NULL_TASK
    identity: str = ""
    step_count: int = 0
    _steps_done: int = 0
    _subjects: dict[Any, str] = field(init=False)

    def __post_init__(self) -> None:
        self._subjects = dict(subject_digests(self.caller.pool, self.caller.session.subjects))

    def plan(self, request: InstallVm) -> tuple[Plan, Pool]:
        """Return a plan that has passed its trial, and the state in which it would end.

        If a clone could not start on its template's hosts, a copy on another host is tried.

        Raises:
            XenApiError: the installation would be refused.
        """
        pool = self.caller.pool
        plan = plan_installation(pool, request, self.identity)
        try:
            return plan, self.try_out(plan)
        except errors.XenApiError as error:
            for options in () if error.retry_timeout_s else copies_on_other_hosts(pool, plan):
                with suppress(errors.XenApiError):
                    other = replace(request, options={**request.options, **options})
                    copy = plan_installation(pool, other, self.identity)
                    return copy, self.try_out(copy)
            raise

    def try_out(self, plan: Plan) -> Pool:
        """Return the state in which the installation would end. Nothing is committed.

        Raises:
            XenApiError: one of the calls would be refused.
        """
        calls = self.rehearse(plan, steps.all_steps(plan))
        if plan.options.assert_can_start:
            calls.call("options.assert_can_start", "VM.start", plan.vm, False, False)
        return calls.pool

    def rehearse(self, plan: Origin, pending: Iterable[steps.Step]) -> steps.Calls:
        """Make the steps on a fork of the pool, or raise the error of a refused call."""
        calls = _DraftCalls(self.caller, Draft(self.caller.pool, self._context("")), plan)
        for step in pending:
            step(calls)
            calls.assume_success()
        return calls

    async def record(self, ref: str) -> None:
        """Add an object to those that are removed if the task fails."""
        await self._commit(
            lambda draft: draft.add(*record_new_objects(draft.pool, self.task, [ref]))
        )

    async def commit_each(self, plan: Origin, pending: Iterable[steps.Step]) -> None:
        """Commit one step after the other, and wait for the operation of each.

        Raises:
            XenApiError: a call was refused or has failed, or the task has been abandoned.
        """
        for step in pending:
            self._steps_done += 1
            events = await self._commit(partial(self._decide_step, plan, step))
            for each in events:
                if isinstance(each.event, _Acceptance):
                    await self.caller.wait_for_success(each.event.task)

    async def write_environment(self, plan: Plan) -> None:
        """Fill the disk for the plan's OVF environment, if there is one. The disk must exist."""
        for disk in (each for each in plan.disks if each.field == ENVIRONMENT_FIELD):
            files = {ENVIRONMENT_FILE: plan.environment}
            build = partial(build_seed_image, files, ENVIRONMENT_LABEL)
            image = await self.caller.access.sources.compute(build)
            await write_raw_image(self.caller, plan.vdi(disk), image)

    def _decide_step(self, plan: Origin, step: steps.Step, draft: Draft) -> None:
        step(_DraftCalls(self.caller, draft, plan))
        draft.add(*record_new_objects(draft.pool, self.task, new_objects(draft.events)))
        if self.step_count:
            draft.add(ev.TaskUpdated(task=self.task, progress=self._steps_done / self.step_count))

    async def finish(
        self, plan: Plan, result: str | list[str], *additions: Callable[[Draft], None]
    ) -> None:
        """Complete the VM, apply `additions`, and end the task with `result`, in one commit."""

        def complete(draft: Draft) -> None:
            steps.finish(plan, _DraftCalls(self.caller, draft, plan))

        await self.succeed(result, complete, *additions)

    async def succeed(self, result: str | list[str], *changes: Callable[[Draft], None]) -> None:
        """Apply `changes`, and end the task with `result`, in one commit."""

        def decide(draft: Draft) -> None:
            for change in changes:
                change(draft)
            draft.add(ev.TaskSucceeded(task=self.task, result=value_text(result)))

        await self._commit(decide)

    async def wait_for_uploads(self, plan: Plan) -> None:
        """List the disks to upload in the task, and wait until the client has confirmed them.

        Raises:
            VdiIoError: an upload has failed, or the client has shown no sign of life.
        """
        pool, refs = self.caller.pool, tuple(plan.uploads)
        listing = ev.MapKeySet(
            object_class="task",
            ref=self.task,
            field="other_config",
            key=UPLOADS_KEY,
            value=" ".join(refs),
        )
        await self._commit(
            lambda draft: draft.add(*record_new_objects(draft.pool, self.task, refs), listing)
        )
        last_task, deadline, transfers = None, 0.0, dict[TaskRef, Vdi]()
        while self.caller.services.writer.is_open:
            task = active_task(pool, self.task)
            vdis = [pool.vdis[ref] for ref in refs if ref in pool.vdis]
            transfers |= {each: vdi for vdi in vdis for each in vdi.current_operations}
            _assert_no_upload_failed(pool, vdis, transfers)
            is_busy = any(vdi.current_operations for vdi in vdis)
            if UPLOADS_COMPLETE_KEY in task.other_config and not is_busy:
                return
            if is_busy or task is not last_task:  # Any update replaces the task's record.
                last_task, deadline = task, loop_time() + UPLOAD_IDLE_TIMEOUT_S
            elif loop_time() >= deadline:
                raise errors.VdiIoError(
                    f"the client has sent nothing for {UPLOAD_IDLE_TIMEOUT_S:.0f} seconds"
                )
            await self.caller.services.changes.wait(self.task, UPLOAD_POLL_INTERVAL_S)
        raise errors.HostStillBooting

    async def abandon(self, error: errors.XenApiError) -> None:
        """Have the task's objects removed, and the task fail with `error`.

        If this master stops leading first, the next leader does that.
        """
        writer = self.caller.services.writer
        decide = partial(decide_transfer_abandoned, ref=self.task, error=error)
        while writer.is_open:
            with suppress(errors.XenApiError):
                await writer.submit(Proposal.from_context(self._context("abandon"), decide))
                return
            await asyncio.sleep(RETRY_DELAY_MIN_S)

    async def retry(self, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat `attempt` while it conflicts with other work, as for an ordinary call."""
        services, started_at = self.caller.services, loop_time()
        backoff = Backoff(initial_s=RETRY_DELAY_MIN_S, max_s=RETRY_DELAY_MAX_S)
        while True:
            try:
                return await attempt()
            except ProposalDropped:
                if not services.writer.is_open:
                    raise
                await asyncio.sleep(LEADER_POLL_INTERVAL_S)
            except errors.XenApiError as error:
                await remove_obstacle(error, services.writer, actor_of(self.caller.session))
                await wait_before_retry(error, services.changes, backoff, started_at)
                if self.task != NULL_TASK:
                    active_task(self.caller.pool, self.task)

    async def _commit(self, decide: Callable[[Draft], None]) -> list[ev.RecordedEvent]:
        services = self.caller.services
        command_id = self.caller.access.sources.new_id()

        def decide_while_active(pool: Pool) -> list[ev.Event]:
            active_task(pool, self.task)
            self.caller.grant.assert_valid(self.caller.session)
            if changed_subjects(pool, self._subjects):
                raise errors.PermissionDenied(INSTALL, "the user's account has been changed")
            decide(draft := Draft(pool, self._context(command_id)))
            return draft.events

        await services.heartbeats.wait_for_first_heartbeats()
        context = self._context(command_id)
        return await self.retry(
            lambda: services.writer.submit(Proposal.from_context(context, decide_while_active))
        )

    def _context(self, command_id: str) -> Context:
        now, actor = self.caller.services.now, actor_of(self.caller.session)
        return Context(command_id=command_id, now=now, actor=actor, label=self.label)


@dataclass(slots=True)
class _DraftCalls:
    """Decides ordinary API calls in a draft, with the checks that a client's calls pass."""

    caller: TransferCaller
    draft: Draft
    plan: Origin
    _started: list[TaskRef] = field(default_factory=list)

    @property
    def pool(self) -> Pool:
        return self.draft.pool

    def call(self, field: str, method: str, *values: Any) -> None:
        session, (model, api_method) = self.caller.session, method_table()[method]
        assert_role(session.role, api_method.least_role, method)
        assert_granted(session.grants, api_method.least_role, method)
        step = Caller(
            session=session,
            method=method,
            label=method,
            model=model,
            api_method=api_method,
            values=list(values),
            command_id=call_id(self.plan.identity, field, method),
            preferred_scope=self.plan.selectors,
        )
        assert step.decide is not None
        context = step.context(self.draft.context.now)
        with naming_field(field):
            try:
                request = parse_request(method, api_method, step.values)
                events = step.decide(self.pool, request, context)
            except errors.HandleInvalid as error:  # The object may be hidden from the user.
                audit, writer = self.caller.access.api.audit, self.caller.services.writer
                audit.record_failure(session, writer, error.description, method=INSTALL, target="")
                raise
            assert_within_limits(self.pool, events, context.actor.name)
        self.draft.add(*events)
        self._started.append(context.task)

    def assume_success(self) -> None:
        """End the operations that the calls have started, as if their hosts had succeeded."""
        while self._started:
            operation = self.pool.operations.get(self._started.pop())
            if isinstance(operation, Move):
                self.draft.add(*expected_disks(operation.new_disks))
                self.draft.add(*completion_events(self.pool, operation))
                self.draft.add(ev.TaskSucceeded(task=operation.task))
            if not isinstance(operation, StorageOperationRecord):
                continue
            if operation.kind in {StorageTask.RESIZE, StorageTask.DESTROY}:
                self.draft.add(task_succeeded(operation))
                continue
            context = self.draft.context
            self.draft.add(*CREATE_DISKS.on_success(self.pool, operation, _NO_OBSERVATION, context))
