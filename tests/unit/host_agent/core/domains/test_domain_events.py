"""Domain events are reported once each, except for changes that the agent made itself."""

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from host_agent.core.domains.state import DomainStatus
from host_agent.shell.libvirt.domain_changes import DomainChangeTracker
from shared.protocol.fencing_exemptions import NONE_UNBOUND
from shared.protocol.messages import DomainChange, DomainObservation, DomainState

VM = "5b6bd8d8-8f0c-4a7c-a9f2-8a1e6dd0c0de"
RUNNING = DomainObservation(vm_uuid=VM, incarnation=3, state=DomainState.RUNNING, domid=7)
ENDED = DomainObservation(vm_uuid=VM, incarnation=3, state=DomainState.SHUTOFF)
RUNS = DomainStatus(observation=RUNNING, state=1, reason=1)
POWERED_OFF = DomainStatus(observation=ENDED, state=5, reason=1)


async def test_a_domain_is_queued_once_and_keeps_its_hint() -> None:
    tracker = DomainChangeTracker()
    for hint in (None, DomainChange.MIGRATED_OUT, None):
        tracker.enqueue(VM, hint)

    assert tracker.take_next(skipped=[VM]) is None
    assert tracker.take_next(skipped=()) == (VM, DomainChange.MIGRATED_OUT)
    assert tracker.take_next(skipped=()) is None


async def test_a_change_is_reported_once() -> None:
    tracker = DomainChangeTracker()
    tracker.reset((RUNNING,))

    reported = [tracker.compare(VM, POWERED_OFF, None) for _ in range(2)]

    assert reported[0] is not None
    assert (reported[0].change, reported[0].observation) == (DomainChange.POWERED_OFF, ENDED)
    assert reported[1] is None


async def test_an_unrequested_pause_is_logged_with_libvirts_reason() -> None:
    io_error = 5
    standing = replace(RUNNING, state=DomainState.PAUSED)
    tracker = DomainChangeTracker()
    tracker.reset((RUNNING,))

    with capture_logs() as logs:
        reported = tracker.compare(
            VM, DomainStatus(observation=standing, state=3, reason=io_error), None
        )

    assert reported is not None
    assert reported.change is DomainChange.PAUSED
    assert [(line["event"], line["libvirt_reason"]) for line in logs] == [("domain.paused", 5)]


async def test_a_domain_that_is_gone_is_reported_as_its_last_incarnation() -> None:
    tracker = DomainChangeTracker()
    tracker.reset((RUNNING,))
    assert tracker.was_reported_active(VM)

    reported = tracker.compare(VM, None, DomainChange.MIGRATED_OUT)

    assert reported is not None
    assert (reported.change, reported.observation) == (DomainChange.MIGRATED_OUT, ENDED)
    assert not tracker.was_reported_active(VM)
    assert tracker.compare(VM, None, None) is None


async def test_one_reboot_is_reported_once_however_often_it_is_received() -> None:
    tracker = DomainChangeTracker()
    tracker.reset((RUNNING,))

    reported = [tracker.compare(VM, RUNS, DomainChange.REBOOTED) for _ in range(3)]

    assert [each and each.change for each in reported] == [DomainChange.REBOOTED, None, None]
    assert tracker.compare(VM, POWERED_OFF, DomainChange.REBOOTED) is not None
    assert tracker.compare(VM, POWERED_OFF, DomainChange.REBOOTED) is None


async def test_a_killed_guest_has_ended_before_libvirt_notices_and_is_not_reported() -> None:
    tracker = DomainChangeTracker()
    tracker.reset((RUNNING,))

    tracker.mark_killed(VM)

    assert tracker.with_fencing(RUNNING) == replace(ENDED, ended=DomainChange.FENCED)
    assert tracker.compare(VM, DomainStatus(observation=ENDED, state=5, reason=3), None) is None
    assert tracker.clear_killed(VM)
    assert tracker.with_fencing(RUNNING) == RUNNING
    assert not tracker.clear_killed(VM)


CRASH = replace(ENDED, state=DomainState.CRASHED, ended=DomainChange.CRASHED)


@pytest.mark.parametrize("reported", [RUNNING, CRASH], ids=["frozen", "dead"])
async def test_a_guest_that_crashed_before_its_agent_could_kill_it_was_killed(
    reported: DomainObservation,
) -> None:
    """By the watchdog, while the agent was frozen or dead."""
    tracker = DomainChangeTracker()
    tracker.reset((reported,))
    assert tracker.with_fencing(CRASH) == CRASH

    tracker.mark_fenced(NONE_UNBOUND)

    fenced = replace(ENDED, ended=DomainChange.FENCED)
    assert (tracker.with_fencing(CRASH), tracker.with_fencing(RUNNING)) == (fenced, RUNNING)
    change = tracker.compare(VM, DomainStatus(observation=fenced, state=5, reason=3), None)
    assert (change and change.change) == (DomainChange.FENCED if reported is RUNNING else None)
    tracker.mark_fenced(NONE_UNBOUND)  # Again and again, as long as nobody vouches for guests.
    assert tracker.with_fencing(CRASH) == fenced
    tracker.mark_reported(VM, None)
    assert tracker.with_fencing(CRASH) == CRASH


async def test_another_incarnation_of_a_killed_guest_is_shown_as_it_is() -> None:
    tracker = DomainChangeTracker()
    tracker.reset((RUNNING,))
    tracker.mark_killed(VM)
    newer = DomainObservation(vm_uuid=VM, incarnation=4, state=DomainState.RUNNING, domid=8)

    assert tracker.with_fencing(newer) == newer


async def test_all_known_and_listed_domains_are_checked_after_a_reconnect() -> None:
    tracker = DomainChangeTracker()
    tracker.reset((RUNNING,))
    tracker.needs_full_scan = True

    tracker.enqueue_all(("other",))

    assert [tracker.take_next(skipped=()) for _ in range(3)] == [("other", None), (VM, None), None]
    assert not tracker.needs_full_scan


async def test_a_reason_that_comes_late_can_be_taken() -> None:
    tracker = DomainChangeTracker()
    tracker.enqueue(VM, DomainChange.MIGRATED_OUT)

    assert tracker.take_hint(VM) is DomainChange.MIGRATED_OUT
    assert tracker.take_hint(VM) is None
