"""The registry of command handlers, and the context that the handlers receive.

Each type of action has exactly one handler, which is registered with `@command_handler`.

Handlers must be idempotent, because a command is repeated after a crash or a lost response. A
handler first inspects the domain or the disks, and then performs only the missing steps. It returns
the state that it observed afterwards, not the state that it tried to reach.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeVar, get_args, get_type_hints

import anyio

from host_agent.core.control.admission import CommandOutcome
from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.post_install import PostInstallScripts
from host_agent.shell.commands.start_slots import StartSlots
from host_agent.shell.incoming_migration.foreign import NO_FOREIGN_CAS, ForeignAuthorities
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.storage import CommandControl, Storage
from host_agent.shell.storage.incoming_disks import IncomingDisks
from host_agent.shell.storage.isos import IsoLibraries
from host_agent.shell.storage.shares import NfsMounts
from host_agent.shell.transfers.disks import DiskTransfers
from shared.protocol.messages import DomainObservation, HostAction, HostCommand, StopMachine
from shared.protocol.storage import StorageObservation

A = TypeVar("A")
DepartureCleanups = dict[str, anyio.Event]


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """The services and shared state of this host that command handlers use.

    Attributes:
        domains_changed: notified when the hypervisor reports a change of a domain.
        lease_losses: returns how many times the lease has been lost.
        on_progress: receives a command and its progress, from 0 to 1.
        start_slots: limits the number of concurrent guest starts.
        report_firmware_state: reports an incarnation's UEFI variables and RTC offset. It is called
            before a domain is removed, and before a snapshot is reported as created.
        lease_left_s: returns for how many more seconds this host may write to images that no guest
            uses.
        foreign_cas: the CAs of other pools that are trusted during cross-pool migrations.
        creating_disks: the commands that are currently creating disks.
        departure_cleanups: by VM, for each guest whose hand-over was reported early, an event that
            is set when the hypervisor has finished its cleanup.
    """

    hypervisor: Hypervisor
    domains_changed: Notifier
    lease_losses: Callable[[], int]
    on_progress: Callable[[HostCommand, float], None]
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
    foreign_cas: ForeignAuthorities = NO_FOREIGN_CAS
    creating_disks: list[HostCommand] = field(default_factory=list)
    departure_cleanups: DepartureCleanups = field(default_factory=dict)
    incoming_disks: IncomingDisks = field(default_factory=IncomingDisks)

    def has_lost_lease(self, pending: PendingCommand) -> bool:
        """Return whether the lease was lost since the command was admitted."""
        return self.lease_losses() != pending.lease_losses

    def control_for(self, pending: PendingCommand) -> CommandControl:
        """Return a `CommandControl` for the command's progress and cancellation."""
        return CommandControl(
            partial(self.on_progress, pending.command), lambda: pending.is_cancelled
        )


# A handler returns the state that it observed, or a complete outcome if that is not sufficient.
Result = DomainObservation | StorageObservation | CommandOutcome | None
Handler = Callable[[Host, PendingCommand, A], Awaitable[Result]]

HANDLERS: Final[dict[type[HostAction], Handler[Any]]] = {}


def command_handler(function: Handler[A]) -> Handler[A]:
    """Register a function as the handler of the action type of its third parameter.

    If that type is a union, the function handles each of its members.
    """
    _host, _pending, action, *_ = get_type_hints(function).values()
    for kind in get_args(action) or (action,):
        assert kind not in HANDLERS, f"{kind.__name__} has two handlers"
        HANDLERS[kind] = function
    return function
