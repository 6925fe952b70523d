"""The registry of command handlers, and the context that the handlers receive.

Each type of action has exactly one handler, which is registered with `@command_handler`.

Handlers must be idempotent, because a command is repeated after a crash or a lost response. A
handler first inspects the domain or the disks, and then performs only the missing steps. It returns
the state that it observed afterwards, not the state that it tried to reach.
"""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar, get_args, get_type_hints

import anyio

from host_agent.core.control.admission import CommandOutcome
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.post_install import PostInstallScripts
from host_agent.shell.commands.start_slots import StartSlots
from host_agent.shell.incoming_migration.foreign import NO_FOREIGN_CAS, ForeignAuthorities
from host_agent.shell.networks.guest_networks import GuestNetworks
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.ports.luns import Luns
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage.generations import SrGenerations
from host_agent.shell.storage.guest_volumes import GuestVolumes, activate_disks, record_writers
from host_agent.shell.storage.incoming_disks import IncomingDisks
from host_agent.shell.storage.iso_libraries import IsoLibraries
from host_agent.shell.storage.shares import NfsMounts
from host_agent.shell.transfers.disks import DiskTransfers
from shared.images.control import CommandControl
from shared.protocol.messages import (
    DomainObservation,
    HostAction,
    HostCommand,
    MigrationProgress,
    StopMachine,
)
from shared.protocol.storage import DiskConfig, StorageObservation
from shared.xenapi.errors import XenApiError

A = TypeVar("A")
DepartureCleanups = dict[str, anyio.Event]


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """The services and shared state of this host that command handlers use.

    Attributes:
        domains_changed: notified when the hypervisor reports a change of a domain.
        lease_losses: returns how many times the lease has been lost.
        on_progress: receives a command and its progress, from 0 to 1 or as a migration's state.
        start_slots: limits the number of concurrent guest starts.
        report_firmware_state: reports an incarnation's UEFI variables and RTC offset. It is called
            before a domain is removed, and before a snapshot is reported as created.
        lease_left_s: returns for how many more seconds this host may write to images that no guest
            uses.
        volumes: deactivates idle volumes, and holds those of incoming guests.
        generations: the generations of the host's SRs, or None if the host has no leader to ask.
        networks: the host's security groups and private networks, or None without a leader.
        luns: the host's shared LUNs, or None if it cannot have any.
        guest_images: lists the images that guests have open. None if the guests are simulated.
        foreign_cas: the CAs of other pools that are trusted during cross-pool migrations.
        creating_disks: the commands that are currently creating disks.
        departure_cleanups: by VM, for each guest whose hand-over was reported early, an event that
            is set when the hypervisor has finished its cleanup.
    """

    hypervisor: Hypervisor
    domains_changed: Notifier
    lease_losses: Callable[[], int]
    on_progress: Callable[[HostCommand, float | MigrationProgress], None]
    start_slots: StartSlots
    storage: Storage
    scripts: PostInstallScripts
    report_firmware_state: Callable[[str, int], Awaitable[None]]
    transfers: DiskTransfers
    libraries: IsoLibraries
    shares: NfsMounts
    request_inventory: Callable[[], None]
    stop_machine: Callable[[StopMachine], Awaitable[None]]
    lease_left_s: Callable[[], float]
    volumes: GuestVolumes
    generations: SrGenerations | None = None
    networks: GuestNetworks | None = None
    luns: Luns | None = None
    guest_images: Callable[[], list[Path]] | None = None
    foreign_cas: ForeignAuthorities = NO_FOREIGN_CAS
    creating_disks: list[HostCommand] = field(default_factory=list)
    departure_cleanups: DepartureCleanups = field(default_factory=dict)
    incoming_disks: IncomingDisks = field(default_factory=IncomingDisks)

    def has_lost_lease(self, pending: PendingCommand) -> bool:
        """Return whether the lease was lost since the command was admitted.

        The count decreases if the command was admitted without a lease, as after the agent's start,
        and a grant then proves that the host was not declared dead.
        """
        return self.lease_losses() > pending.lease_losses

    async def activate(self, pending: PendingCommand, disks: tuple[DiskConfig, ...]) -> None:
        """Activate the disks that the command's domain will open, until the command has ended.

        A writable disk must not be open on this host, unless an earlier attempt may have given it
        to the domain. The errors are those of `activate_disks`.
        """
        if pending.has_active_disks or all(disk.storage is None for disk in disks):
            return
        seen = await self.hypervisor.observe(pending.command.vm_uuid)
        is_same_guest = seen is not None and seen.incarnation == pending.command.incarnation
        opened = {disk.source for disk in seen.disks or ()} if seen and is_same_guest else set()
        for is_open in (True, False):
            group = [disk for disk in disks if (disk.source in opened) is is_open]
            activation = activate_disks(self.storage, group, is_exclusive=not is_open)
            with pending.uninterruptible():
                await pending.holds.enter_async_context(activation)
        pending.has_active_disks = True

    async def record_new_guest(self, pending: PendingCommand, disks: Iterable[DiskConfig]) -> None:
        """Record the RBD clients of a domain that was created paused, or else destroy the domain."""
        try:
            await record_writers(self.storage, disks)
        except XenApiError:
            await self.hypervisor.destroy(*pending.domain)
            raise

    def control_for(self, pending: PendingCommand) -> CommandControl:
        """Return a `CommandControl` for the command's progress and cancellation."""
        return CommandControl(
            partial(self.on_progress, pending.command), lambda: pending.is_cancelled
        )


# A handler returns the state that it observed, or a complete outcome if that is not sufficient.
Result = DomainObservation | StorageObservation | CommandOutcome | None
Handler = Callable[[Host, PendingCommand, A], Awaitable[Result]]

HANDLERS: Final[dict[type[HostAction], Handler[Any]]] = {}


def command_handler[A](function: Handler[A]) -> Handler[A]:
    """Register a function as the handler of the action type of its third parameter.

    If that type is a union, the function handles each of its members.
    """
    _host, _pending, action, *_ = get_type_hints(function).values()
    for kind in get_args(action) or (action,):
        assert kind not in HANDLERS, f"{kind.__name__} has two handlers"
        HANDLERS[kind] = function
    return function
