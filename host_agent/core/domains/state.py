"""Derives a domain's state and its changes from libvirt's state, reason and event numbers.

An event is only a hint to query the domain, whose state and reason at that time decide. A lost
event is therefore harmless, and a late event causes no false report. The numbers are part of
libvirt's ABI.
"""

from dataclasses import dataclass
from typing import Final

from shared.protocol.messages import DomainChange, DomainObservation, DomainState
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import VmBadPowerState

# virDomainState
_NOSTATE: Final = 0
_RUNNING: Final = 1
_BLOCKED: Final = 2
_PAUSED: Final = 3
_SHUTDOWN: Final = 4
_SHUTOFF: Final = 5
_CRASHED: Final = 6
_PMSUSPENDED: Final = 7

# The relevant values of virDomainRunningReason, virDomainPausedReason and virDomainShutoffReason
_RUNNING_MIGRATED: Final = 2
_PAUSED_MIGRATION: Final = 2
_PAUSED_SHUTTING_DOWN: Final = 8
_PAUSED_CRASHED: Final = 10
_SHUTOFF_SHUTDOWN: Final = 1
_SHUTOFF_DESTROYED: Final = 2
_SHUTOFF_CRASHED: Final = 3
_SHUTOFF_MIGRATED: Final = 4
_SHUTOFF_SAVED: Final = 5
_SHUTOFF_FAILED: Final = 6

# virDomainEventType and the details of its STOPPED
_EVENT_STOPPED: Final = 5
_STOPPED_SHUTDOWN: Final = 0
_STOPPED_DESTROYED: Final = 1
_STOPPED_CRASHED: Final = 2
_STOPPED_MIGRATED: Final = 3
_STOPPED_SAVED: Final = 4
_STOPPED_FAILED: Final = 5

_STATES: Final = {
    # An unknown state must not count as stopped.
    _NOSTATE: DomainState.RUNNING,
    _RUNNING: DomainState.RUNNING,
    _BLOCKED: DomainState.RUNNING,
    _PAUSED: DomainState.PAUSED,
    # While shutting down, the guest still has its memory and may write to its disks.
    _SHUTDOWN: DomainState.RUNNING,
    _SHUTOFF: DomainState.SHUTOFF,
    _CRASHED: DomainState.CRASHED,
    # The guest suspended itself. It wakes up on its own, and unpause would not wake it.
    _PMSUSPENDED: DomainState.RUNNING,
}

# States that depend on the reason.
_STATES_BY_REASON: Final = {
    # After the guest powers off, QEMU is paused briefly until libvirt terminates it.
    (_PAUSED, _PAUSED_SHUTTING_DOWN): DomainState.RUNNING,
    # A restarted libvirtd shows a preserved crash this way.
    (_PAUSED, _PAUSED_CRASHED): DomainState.CRASHED,
    (_SHUTOFF, _SHUTOFF_CRASHED): DomainState.CRASHED,
}

_CHANGES_BY_STATE: Final = {
    DomainState.RUNNING: DomainChange.RESUMED,
    DomainState.PAUSED: DomainChange.PAUSED,
    DomainState.SHUTOFF: DomainChange.DESTROYED,
    DomainState.CRASHED: DomainChange.CRASHED,
}

_CHANGES_BY_SHUTOFF_REASON: Final = {
    _SHUTOFF_SHUTDOWN: DomainChange.POWERED_OFF,
    _SHUTOFF_DESTROYED: DomainChange.DESTROYED,
    _SHUTOFF_CRASHED: DomainChange.CRASHED,
    _SHUTOFF_MIGRATED: DomainChange.MIGRATED_OUT,
    # Saved outside vmpool. xapi also treats an unexpected suspend as a shutdown.
    _SHUTOFF_SAVED: DomainChange.POWERED_OFF,
    # The emulator failed while the guest ran.
    _SHUTOFF_FAILED: DomainChange.CRASHED,
}

_CHANGES_BY_STOPPED_DETAIL: Final = {
    _STOPPED_SHUTDOWN: DomainChange.POWERED_OFF,
    _STOPPED_DESTROYED: DomainChange.DESTROYED,
    _STOPPED_CRASHED: DomainChange.CRASHED,
    _STOPPED_MIGRATED: DomainChange.MIGRATED_OUT,
    _STOPPED_SAVED: DomainChange.POWERED_OFF,
    _STOPPED_FAILED: DomainChange.CRASHED,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class DomainStatus:
    """A snapshot of a domain's status in libvirt.

    Attributes:
        observation: the observation to report to the leader.
        state, reason: libvirt's state and reason numbers.
        is_leaving: a migration to another host is running.
        is_incoming: the domain is the incomplete copy of an incoming migration, and has never run.
        wait_s: how long a call has waited for QEMU's monitor, or None if no call waits.
    """

    observation: DomainObservation
    state: int
    reason: int
    is_leaving: bool = False
    is_incoming: bool = False
    wait_s: int | None = None

    def is_up(self, incarnation: int) -> bool:
        """Return whether the domain is this incarnation, running or paused, and not incoming."""
        seen = self.observation
        is_alive = seen.state in {DomainState.RUNNING, DomainState.PAUSED}
        return seen.incarnation == incarnation and is_alive and not self.is_incoming

    def is_present(self, incarnation: int) -> bool:
        """Return whether the domain is this incarnation, is active, and is not incoming.

        A crashed domain that is preserved counts as active.
        """
        is_the_one = self.observation.incarnation == incarnation
        return is_the_one and self.is_active and not self.is_incoming

    @property
    def is_active(self) -> bool:
        """Whether the domain has a process, which includes a preserved crashed domain."""
        return self.observation.domid >= 0

    @property
    def is_paused_for_migration(self) -> bool:
        """Whether the domain's VCPUs are paused for the hand-over of a migration."""
        return (self.state, self.reason) == (_PAUSED, _PAUSED_MIGRATION)


def assert_running(status: DomainStatus) -> None:
    """Raise VmBadPowerState unless the domain is running.

    The error gives the actual state as paused, whatever it is.
    """
    seen = status.observation
    if seen.state is not DomainState.RUNNING:
        raise VmBadPowerState(
            seen.vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.PAUSED
        )


def state_of(state: int, reason: int, *, is_leaving: bool) -> DomainState:
    """Return the state to report for libvirt's `state` and `reason` numbers.

    A guest that is shutting down or has suspended itself counts as running. So does a guest that is
    paused for the hand-over, if a migration to another host is running (`is_leaving`). A domain
    that is paused or shut off because of a crash counts as crashed.
    """
    if is_leaving and (state, reason) == (_PAUSED, _PAUSED_MIGRATION):
        # The final phase of a migration. For clients, the VM never stops running.
        return DomainState.RUNNING
    return _STATES_BY_REASON.get((state, reason)) or _STATES[state]


def end_of(reason: int) -> DomainChange:
    """Return how an inactive domain stopped, given libvirt's shutoff reason.

    A saved domain counts as POWERED_OFF, an emulator failure as CRASHED, and an unknown reason as
    DESTROYED.
    """
    # An unknown cause (libvirtd was down) counts as destroyed from outside, not as the guest's own
    # shutdown.
    return _CHANGES_BY_SHUTOFF_REASON.get(reason, DomainChange.DESTROYED)


def change_hint(event: int, detail: int) -> DomainChange | None:
    """Return how a domain stopped according to a lifecycle event, or None for other events.

    The hint is used if the domain is gone by the time that it is queried.
    """
    return _CHANGES_BY_STOPPED_DETAIL.get(detail) if event == _EVENT_STOPPED else None


def change_between(
    reported: DomainObservation | None, now: DomainStatus | None, *, hint: DomainChange | None
) -> DomainChange | None:
    """Return the change of a domain since it was last `reported`, or None if it has not changed.

    `now` is None if the domain no longer exists, and `hint` then says how it stopped. Without a
    hint it counts as destroyed. `reported` is None if the domain was never reported. A stop is a
    change only if the domain was reported as active.

    An active domain that was never reported, or has a new incarnation or domain ID, is STARTED or
    MIGRATED_IN. Otherwise a different state gives RESUMED, PAUSED or CRASHED.
    """
    was_active = reported is not None and reported.domid >= 0
    if now is None:
        return (hint or DomainChange.DESTROYED) if reported is not None and was_active else None
    seen = now.observation
    if not now.is_active:
        return (seen.ended or end_of(now.reason)) if was_active else None
    is_new_instance = reported is None or (reported.incarnation, reported.domid) != (
        seen.incarnation,
        seen.domid,
    )
    if is_new_instance:
        has_arrived = (now.state, now.reason) == (_RUNNING, _RUNNING_MIGRATED)
        return DomainChange.MIGRATED_IN if has_arrived else DomainChange.STARTED
    assert reported is not None
    return _CHANGES_BY_STATE[seen.state] if seen.state is not reported.state else None
