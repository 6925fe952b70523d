"""Planted bugs in agents, whose effects the simulation must detect."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from host_agent.core.control.admission import HostState
from host_agent.core.control.journal_state import JournalState
from host_agent.core.control.lease import LeaseGuard
from host_agent.shell.agent import Agent
from host_agent.shell.commands import lifecycle, vm_queues
from host_agent.shell.commands.handlers import Host
from host_agent.shell.commands.migration import MigrationRun
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.vm_queues import VmQueues
from host_agent.shell.lease.loop import LeaseKeeper
from host_agent.shell.ports.hypervisor import AS_SAVED, Image, MigrationStatus
from host_agent.shell.simulated import fabric as simulated_fabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.storage import SimulatedStorage
from shared.protocol.messages import (
    DomainObservation,
    DomainState,
    ForgetDomain,
    LeaseGranted,
    LeaseReply,
    ResumeDomain,
)
from shared.protocol.storage import StorageConfig, StorageObservation

Patch = pytest.MonkeyPatch


# --- disks and images


def leaves_disks_behind(patch: Patch) -> None:
    async def delete(
        self: SimulatedStorage, storage: StorageConfig, _location: str
    ) -> StorageObservation:
        return self._observation(storage)

    patch.setattr(SimulatedStorage, "delete", delete)


def lets_a_resumed_guest_run_at_once(patch: Patch) -> None:
    resume = SimulatedHypervisor.resume

    async def eager(
        self: SimulatedHypervisor,
        vm_uuid: str,
        incarnation: int,
        image: Image,
        wanted: ResumeDomain = AS_SAVED,
    ) -> DomainObservation:
        try:
            return await resume(self, vm_uuid, incarnation, image, wanted)
        finally:
            domain = self._fabric.get(self._host, vm_uuid)
            if domain is not None and domain.config.incarnation == incarnation:
                self._fabric.store.write(
                    self._host, structs.replace(domain, state=DomainState.RUNNING, has_run=True)
                )

    patch.setattr(SimulatedHypervisor, "resume", eager)


# --- what is admitted


def _admits(
    patch: Patch, change: Callable[[Any, Any, HostState], tuple[Any, Any, HostState]]
) -> None:
    decide: Callable[..., Any] = vars(vm_queues)["admit"]
    patch.setattr(vm_queues, "admit", lambda *asked: decide(*change(*asked)))


def runs_commands_of_a_former_life(patch: Patch) -> None:
    _admits(
        patch,
        lambda entry, command, known: (
            entry,
            structs.replace(command, host_epoch=known.host_epoch),
            known,
        ),
    )


def starts_without_a_lease(patch: Patch) -> None:
    _admits(
        patch,
        lambda entry, command, known: (entry, command, replace(known, may_start=True)),
    )


def takes_commands_of_a_former_leader(patch: Patch) -> None:
    _admits(patch, lambda entry, command, known: (entry, command, replace(known, highest_term=0)))


def starts_a_former_incarnation(patch: Patch) -> None:
    _admits(
        patch, lambda entry, command, known: (entry, command, replace(known, newest_incarnation=0))
    )


def forgets_what_it_has_done(patch: Patch) -> None:
    patch.setattr(JournalState, "entry", lambda self, command_id: self.begun.get(command_id))


def begins_without_writing_it_down(patch: Patch) -> None:
    async def begin(self: VmQueues, turn: PendingCommand) -> None:
        self._attach_journal(turn)

    patch.setattr(VmQueues, "_begin", begin)


# --- the lease


def counts_its_lease_from_the_answer(patch: Patch) -> None:
    take = LeaseKeeper._handle_grant

    async def generous(self: LeaseKeeper, grant: LeaseGranted, _sent_at: float, known: Any) -> None:
        await take(self, grant, self._clock(), known)

    patch.setattr(LeaseKeeper, "_handle_grant", generous)


def breaks_its_promise(patch: Patch) -> None:
    patch.setattr(LeaseGuard, "may_start", lambda self, now: now < self.valid_until)


def keeps_guests_that_were_given_up(patch: Patch) -> None:
    patch.setattr(LeaseGuard, "was_declared_dead", lambda *_: False)
    patch.setattr(LeaseGuard, "may_thaw", lambda *_: True)


def never_enters_failsafe(patch: Patch) -> None:
    patch.setattr(LeaseGuard, "with_peer_responses", lambda self, *_, **__: self)


def kills_too_early(patch: Patch) -> None:
    early = property(lambda guard: guard.run_until - guard.fence_s)
    patch.setattr(LeaseGuard, "fence_at", early)
    patch.setattr(LeaseGuard, "watchdog_at", early)


def ignores_the_grace_period(patch: Patch) -> None:
    granted = LeaseGuard.with_grant

    def without_grace(self: LeaseGuard, grant: LeaseGranted, **options: Any) -> LeaseGuard:
        return granted(self, structs.replace(grant, extra_s=0.0), **options)

    patch.setattr(LeaseGuard, "with_grant", without_grace)


def fences_too_late(patch: Patch) -> None:
    late = property(lambda guard: guard.run_until + guard.fence_s + 6.0)
    patch.setattr(LeaseGuard, "fence_at", late)
    patch.setattr(LeaseGuard, "watchdog_at", late)


def sets_no_watchdog_deadline(patch: Patch) -> None:
    async def set_deadline(_lease_keeper: LeaseKeeper) -> None:
        pass

    patch.setattr(LeaseKeeper, "_update_watchdog", set_deadline)


def never_leaves_failsafe(patch: Patch) -> None:
    granted = LeaseGuard.with_grant

    def stuck(
        self: LeaseGuard,
        grant: LeaseGranted,
        *,
        sent_at: float,
        known_peers: Mapping[str, str] | None = None,
    ) -> LeaseGuard:
        was_in_failsafe = self.valid_until > 0 and sent_at >= self.valid_until
        if was_in_failsafe:
            return self
        return granted(self, grant, sent_at=sent_at, known_peers=known_peers)

    patch.setattr(LeaseGuard, "with_grant", stuck)


# --- what is done


def drops_by_name(patch: Patch) -> None:
    async def forget(host: Host, vm_uuid: str, _incarnation: int) -> None:
        seen = await host.hypervisor.observe(vm_uuid)
        if seen is not None:
            await host.hypervisor.destroy(vm_uuid, seen.incarnation)

    patch.setattr(lifecycle, "remove_domain", forget)


def takes_every_migration_for_done(patch: Patch) -> None:
    async def over(_run: MigrationRun) -> MigrationStatus:
        return MigrationStatus.NOT_HERE

    async def move(self: MigrationRun) -> None:
        await _MOVE(self)

    patch.setattr(MigrationRun, "_wait_until_finished", over)
    patch.setattr(MigrationRun, "_migrate", move)


_MOVE = MigrationRun._migrate


def lets_guests_run_where_they_arrive(patch: Patch) -> None:
    """What libvirt does without VIR_MIGRATE_PAUSED."""
    arrived: Callable[..., Any] = vars(simulated_fabric)["after_arrival"]
    patch.setattr(
        simulated_fabric,
        "after_arrival",
        lambda x: structs.replace(arrived(x), state=DomainState.RUNNING),
    )


# --- second nets: none of these hurts by itself


def forgets_the_former_life_with_its_leader(patch: Patch) -> None:
    """In which life of the host a command was sent counts only while its leader leads."""

    def change(entry: Any, command: Any, known: HostState) -> tuple[Any, Any, HostState]:
        is_former = command.term < known.highest_term
        return (
            entry,
            structs.replace(command, host_epoch=known.host_epoch) if is_former else command,
            known,
        )

    _admits(patch, change)


def forgets_what_it_has_replaced(patch: Patch) -> None:
    """What became of a start is remembered until the next one."""

    def change(entry: Any, command: Any, known: HostState) -> tuple[Any, Any, HostState]:
        is_replaced = command.incarnation < known.newest_incarnation
        is_forgotten = is_replaced and command.action.starts_guest
        return None if is_forgotten else entry, command, known

    _admits(patch, change)


def shows_a_new_leader_nothing(patch: Patch) -> None:
    heard, first_terms = Agent._on_lease_reply, dict[Agent, int]()

    def uncurious(self: Agent, reply: LeaseReply) -> None:
        if reply.term > first_terms.setdefault(self, reply.term):
            self._inventory_term = max(self._inventory_term, reply.term)
            if isinstance(reply, LeaseGranted):
                reply = structs.replace(reply, wants_inventory=False)
        heard(self, reply)

    patch.setattr(Agent, "_on_lease_reply", uncurious)


def forgets_what_it_has_dropped(patch: Patch) -> None:
    def change(entry: Any, command: Any, known: HostState) -> tuple[Any, Any, HostState]:
        return None if isinstance(command.action, ForgetDomain) else entry, command, known

    _admits(patch, change)
