"""Decides whether a command may run on this host, and in which order.

Problem: commands can be delivered twice, or arrive late from a deposed leader. A command must run
at most once, and must not start a guest that may be running elsewhere (I6, I14).

Mechanism: `admit` applies these rules in order:

1. A finished command is answered from the command journal, whichever leader sent it.
2. A command is discarded if its term or host epoch is older than the highest seen, or if it would
   start an incarnation older than the newest seen.
3. A command that lets a guest run needs a lease. Without a lease it waits, unacknowledged, so that
   one late renewal does not fail a start. After the time limit it fails with HOST_NOT_LIVE.
4. A command that began before the agent died is resumed: the agent first queries the hypervisor,
   and then performs the missing steps.

The commands of one VM run in order of arrival. The exception is a command that stops the guest. It
overtakes commands that are waiting for the guest to shut down, migrate or release a device.

Safety: discarding a command loses nothing, because the current leader derives it from the event log
again if it is still needed. The host reports the discard, so the task fails if that leader's own
command is outdated. The lease that ends a wait carries the host epoch, which shows whether the leader
declared this host dead during the wait.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from shared.protocol.messages import CommandFailed, CommandSucceeded, HostAction, HostCommand

CommandOutcome = CommandSucceeded | CommandFailed


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalEntry:
    """The journal's record of a command that has begun.

    Attributes:
        was_guest_released: the guest that the command created has been allowed to run.
        outcome: the final outcome, or None while the command is unfinished.
    """

    command_id: str
    was_guest_released: bool = False
    outcome: CommandOutcome | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HostState:
    """The state of this host that decides whether a command runs.

    Attributes:
        highest_term: the highest leader term that this host has seen.
        host_epoch: the host epoch of the newest lease grant. Commands issued before this host was
            last declared dead have a lower epoch, and must not run.
        newest_incarnation: the newest incarnation seen of the command's VM, or 0 if none.
        may_start: the lease is valid, and no promise to a peer forbids starting guests.
        lease_wait_expired: the command has reached its time limit while waiting for a lease.
    """

    highest_term: int
    host_epoch: int = 0
    newest_incarnation: int = 0
    may_start: bool = False
    lease_wait_expired: bool = False


@dataclass(frozen=True, slots=True)
class Run:
    """Decision: execute the command."""


@dataclass(frozen=True, slots=True)
class Resume:
    """Decision: resume a command that began before the agent died.

    Its effect is unknown, so the hypervisor must be queried first.
    """


@dataclass(frozen=True, slots=True)
class Wait:
    """Decision: hold the command, and decide again when the lease changes."""


@dataclass(frozen=True, slots=True)
class Repeat:
    """Decision: the command has already finished, so publish the same outcome again."""

    outcome: CommandOutcome


@dataclass(frozen=True, slots=True)
class Refuse:
    """Decision: fail the command with the XenAPI error `code`, without running it."""

    code: str


@dataclass(frozen=True, slots=True)
class Stale:
    """Decision: discard a command, because the host has seen a later value of `reason`."""

    reason: str


Admission = Run | Resume | Wait | Repeat | Refuse | Stale


def admit(entry: JournalEntry | None, command: HostCommand, host: HostState) -> Admission:
    """Decide whether `command` is run, resumed, delayed, refused or dropped.

    `entry` is the command's journal entry, or None if the command is new. The first match applies:

    - `Repeat`: the command has already finished.
    - `Stale`: its term or host epoch is outdated, or it would start an outdated incarnation.
    - `Wait`: it needs a lease, and the host may not start guests. After the time limit, `Refuse`.
    - `Run` for a new command, and `Resume` for one that has begun.
    """
    if entry is not None and entry.outcome is not None:
        return Repeat(entry.outcome)
    if command.term < host.highest_term:
        return Stale("term")
    if command.host_epoch < host.host_epoch:
        return Stale("host epoch")
    if is_older_start(command, host.newest_incarnation):
        return Stale("incarnation")
    if command.action.needs_lease and not host.may_start:
        return Refuse("HOST_NOT_LIVE") if host.lease_wait_expired else Wait()
    return Run() if entry is None else Resume()


def is_older_start(command: HostCommand, newest_incarnation: int) -> bool:
    """Return whether `command` would start an incarnation that a newer one has replaced."""
    return command.action.starts_guest and command.incarnation < newest_incarnation


def overtakes(action: HostAction, ahead: Iterable[HostAction]) -> bool:
    """Return whether `action` jumps the VM's queue of actions `ahead` that have not begun.

    It does so if it stops the guest, and all actions ahead of it, if there are any, wait for the
    guest.
    """
    return action.ends_guest and all(other.waits_for_guest for other in ahead)
