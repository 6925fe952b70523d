"""Ends stuck commands, and reports dead guests, without the hypervisor (I1).

Problem: a command on a domain has no outcome until the hypervisor responds, and its VM can run
nowhere else until then. Without the hypervisor, the agent does not notice a guest's death either.

Mechanism: a periodic round examines the running commands. If a command's outcome follows from the
fact that its guest is gone, the round asks for that proof (`Hypervisor.prove_stopped`). It kills the
guest first if the pool has asked for that. With the proof, the command's handler is interrupted.

Safety: no outcome is based on a timeout; the delays here only decide when to seek the proof. A
migration, suspend, dump, disk move or device change is never ended here, because only the
hypervisor knows how far it has come. Such a command ends when the hypervisor is back, or when the
host is fenced.

See docs/design/host-health.md#a-hung-libvirtd.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import anyio
import structlog
from msgspec.structs import replace

from host_agent.core.control.admission import CommandOutcome
from host_agent.core.control.outcomes import failure_report, success_report
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.ports.hypervisor import Hypervisor, HypervisorUnavailable
from host_agent.shell.ports.probes import Probe
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.protocol.guest_limits import MONITOR_WAIT_S_MAX
from shared.protocol.messages import (
    CommitResume,
    DestroyDomain,
    DomainChange,
    DomainChanged,
    DomainObservation,
    DomainSignal,
    DomainTuning,
    PauseDomain,
    RestartDomain,
    ShutdownDomain,
    UnpauseDomain,
)
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import TaskCancelled, VmBadPowerState, XenApiError

ROUND_INTERVAL_S: Final = 5.0
# How many rounds a cancelled start or a forced shutdown gets to end in the normal way.
GRACE_ROUNDS: Final = 4
# The pool ignores a guest's stop while its VM has an operation, and no inventory can repeat it.
REPEAT_ROUNDS: Final = 12
# The subject of the condition about commands that cannot be ended.
COMMANDS: Final = "commands"
# The actions whose outcome is known once the guest is gone.
_NEEDS_GUEST: Final = (
    CommitResume | PauseDomain | UnpauseDomain | ShutdownDomain | RestartDomain
) | (DomainTuning | DomainSignal)

log = structlog.get_logger(__name__)


@dataclass(slots=True, eq=False)
class _Watch:
    """A running command. `forced_rounds` counts the rounds since its guest was ordered to stop."""

    pending: PendingCommand
    forced_rounds: int = 0
    has_requested_kill: bool = False


class StuckCommands:
    """The commands on domains that are running on one host.

    Args:
        is_impaired: returns whether a dependency of the host hangs or fails.
        on_stopped: receives each stopped domain before its stop is reported.
        report: queues a report for the leader.
    """

    def __init__(
        self,
        hypervisor: Hypervisor,
        *,
        is_impaired: Callable[[Dependency], bool],
        on_stopped: Callable[[DomainChanged], Awaitable[None]],
        report: Callable[[DomainChanged], Awaitable[object]],
    ) -> None:
        self._hypervisor, self._is_impaired = hypervisor, is_impaired
        self._on_stopped, self._report = on_stopped, report
        self._watches: list[_Watch] = []
        # By VM, the deaths that were reported during the hypervisor's current outage.
        self._deaths: dict[str, DomainChanged] = {}
        self._outage_rounds = 0
        # By VM, the guests without a process, and those of them that had one in the previous round.
        # A libvirtd that works, for example while only KVM is missing, reports the latter itself.
        self._vanished: dict[str, DomainObservation] = {}
        self._just_vanished: set[str] = set()
        self._has_inherited = False
        self.probe = Probe(
            name="the running commands",
            dependency=Dependency.HYPERVISOR,
            subjects=(COMMANDS,),
            check=self.find_condition,
            inherit=self._inherit,
        )

    def _inherit(self, _failure: Failure) -> None:
        self._has_inherited = True

    def _is_overdue(self, watch: _Watch) -> bool:
        """Return whether a forced stop has used up its grace period, under any agent."""
        was_overdue = self._has_inherited and watch.pending.is_resumed and _must_kill(watch.pending)
        return was_overdue or watch.forced_rounds > GRACE_ROUNDS

    @contextmanager
    def watch(self, pending: PendingCommand) -> Iterator[None]:
        """Run a block for a command. It is cancelled if the command gets a `proven_outcome`."""
        starts, watch = self._hypervisor.starts, _Watch(pending)
        if pending.command.action.starts_guest:
            starts.permit(*pending.domain)
            if pending.is_resumed:
                starts.announce(*pending.domain, starts.first_daemon)
        self._watches.append(watch)
        try:
            with anyio.CancelScope() as pending.scope:
                yield
        finally:
            self._watches.remove(watch)
        if pending.command.action.starts_guest:
            starts.settle(*pending.domain)

    async def find_condition(self) -> list[HostCondition]:
        """Return a condition if a guest cannot be stopped, and no other condition explains that."""
        overdue = (x.pending for x in self._watches if self._is_overdue(x))
        stuck = [x.command.vm_uuid for x in overdue if x.proven_outcome is None]
        if not stuck or any(map(self._is_impaired, (Dependency.HYPERVISOR, Dependency.STORAGE))):
            return []
        detail = f"the guest {stuck[0]} does not stop, or may still be started"
        return [
            HostCondition(
                dependency=Dependency.HYPERVISOR,
                failure=Failure.HANGS,
                subject=COMMANDS,
                detail=detail,
            )
        ]

    async def run(self) -> None:
        """Run a round every ROUND_INTERVAL_S, until cancelled."""
        while True:
            await anyio.sleep(ROUND_INTERVAL_S)
            is_down = self._is_impaired(Dependency.HYPERVISOR)
            found = await self._hypervisor.vanished_guests() if is_down else ()
            self._just_vanished = {x.vm_uuid for x in found} - self._vanished.keys()
            self._vanished = {x.vm_uuid: x for x in found}
            if self._watches:
                async with anyio.create_task_group() as tasks:
                    for watch in self._watches:
                        tasks.start_soon(partial(self._examine, watch, is_down=is_down))
            if is_down:
                await self._report_dead_guests()
            else:
                self._deaths.clear()

    async def _examine(self, watch: _Watch, *, is_down: bool) -> None:
        """End a command if that is due and proven. `is_down` is about the hypervisor."""
        pending, command = watch.pending, watch.pending.command
        if pending.proven_outcome is not None:
            return
        if is_down and pending.is_cancelled and _is_only_waiting(pending):
            cancelled = failure_report(command, TaskCancelled(command.task))
            await pending.abort(replace(cancelled, was_started=False))
            return
        is_forced = _must_kill(pending)
        watch.forced_rounds += is_forced
        if is_forced:
            is_due = is_down or watch.forced_rounds > GRACE_ROUNDS
        else:
            is_due = is_down and isinstance(command.action, _NEEDS_GUEST)
            is_due &= command.vm_uuid not in self._just_vanished
        if not is_due:
            if not is_down:
                await self._unblock_forced_shutdown(watch)
            return
        kill = is_forced or pending.has_destroy_queued
        proof = await self._hypervisor.prove_stopped(*pending.domain, kill=kill)
        if proof is None or not proof.has_exited:
            return
        changed = _as_change(proof.observation)
        await self._on_stopped(changed)
        if watch in self._watches:
            log.warning("command.aborted", command=command.command_id)
            await pending.abort(_outcome(pending, proof.observation))
        else:
            # The command has ended meanwhile, and its outcome may show a guest that still runs.
            await self._report(changed)

    async def _unblock_forced_shutdown(self, watch: _Watch) -> None:
        """Kill a hung guest whose forced shutdown waits behind this command, which then fails."""
        pending = watch.pending
        is_hung = self._hypervisor.monitor_waits_s().get(pending.domain, 0) >= MONITOR_WAIT_S_MAX
        if is_hung and pending.has_destroy_queued and not watch.has_requested_kill:
            watch.has_requested_kill = True
            # The hypervisor completes the call, so it need not delay the next round.
            with (
                anyio.move_on_after(ROUND_INTERVAL_S),
                suppress(XenApiError, HypervisorUnavailable),
            ):
                await self._hypervisor.kill(pending.command.vm_uuid)

    async def _report_dead_guests(self) -> None:
        """Report the guests whose processes are gone, unless a command will report them."""
        self._outage_rounds += 1
        if self._outage_rounds % REPEAT_ROUNDS == 0:
            for changed in self._deaths.values():
                await self._report(changed)
        for seen in self._vanished.values():
            has_command = any(x.pending.command.vm_uuid == seen.vm_uuid for x in self._watches)
            if has_command or seen.vm_uuid in self._just_vanished:
                continue
            proof = await self._hypervisor.prove_stopped(seen.vm_uuid, seen.incarnation, kill=False)
            if proof is not None and proof.has_exited:
                changed = self._deaths[seen.vm_uuid] = _as_change(proof.observation)
                await self._on_stopped(changed)
                await self._report(changed)


def _is_only_waiting(pending: PendingCommand) -> bool:
    """Return whether a shutdown or reboot has at most asked its guest to power off."""
    action = pending.command.action
    return (
        isinstance(action, ShutdownDomain | RestartDomain) and not pending.may_have_removed_domain
    )


def _must_kill(pending: PendingCommand) -> bool:
    """Return whether the pool wants no guest to remain after this command."""
    action = pending.command.action
    if isinstance(action, RestartDomain):
        return pending.is_cancelled and pending.may_have_removed_domain
    return isinstance(action, DestroyDomain) or (pending.is_cancelled and pending.creates_guest)


def _outcome(pending: PendingCommand, stopped: DomainObservation) -> CommandOutcome:
    """Return the outcome of a command whose guest is gone."""
    command = pending.command
    if isinstance(command.action, DestroyDomain | ShutdownDomain):
        seen = stopped if isinstance(command.action, ShutdownDomain) else None
        return replace(success_report(command, seen), leaves_domain=True)
    error: XenApiError = TaskCancelled(command.task)
    if not pending.is_cancelled:
        error = VmBadPowerState(
            command.vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.HALTED
        )
    return failure_report(command, error, stopped)


def _as_change(stopped: DomainObservation) -> DomainChanged:
    return DomainChanged(change=stopped.ended or DomainChange.CRASHED, observation=stopped)
