"""An unreachable host is not dead: it keeps its VMs, and receives no new ones."""

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBecameUnreachable, HostWatchdogChanged
from pool_master.core.reconciler.inventory import decide_host_unreachable, decide_watchdog_seen
from pool_master.core.rules.allowed.host_operations import UNREACHABLE
from shared.xenapi.enums import PowerState, VmOperation
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    domain_observation,
    host_joined,
    host_ref,
    host_uuid,
    inventory,
    operation_accepted,
    running,
    vm_created,
)
from tests.support.spec import Example, given, request_for

SILENT = HostBecameUnreachable(host=HOST, evidence="no lease since 10.0 s")


def a_guest_in_silence() -> Example:
    return given(*a_pool(), *running(), vm_created(OTHER_VM, OTHER_VM_UUID), SILENT)


def test_its_vms_are_neither_reset_nor_restarted_and_it_is_not_forgotten() -> None:
    example = a_guest_in_silence()
    example.when(request_for("VM.power_state_reset", vm=VM)).then_refused(
        "HOST_IS_LIVE", HOST, UNREACHABLE
    )
    example.when(request_for("host.destroy", self=HOST)).then_refused(
        "HOST_IS_LIVE", HOST, UNREACHABLE
    )
    assert example.vm().power_state is PowerState.RUNNING


def test_no_vm_is_placed_on_it_and_its_guests_are_inaccessible() -> None:
    example = a_guest_in_silence()
    start = request_for("VM.start_on", vm=OTHER_VM, host=HOST, start_paused=False, force=False)
    example.when(start).then_refused("HOST_NOT_LIVE")
    example.when_called("VM.pause", VM).then_refused("HOST_OFFLINE", HOST)


def test_what_it_was_to_do_waits_for_it() -> None:
    example = given(*a_pool(), *running(), operation_accepted(VmOperation.PAUSE), SILENT)
    assert len(example.pool.operations) == 1


def test_the_return_of_an_unreachable_host_differs_from_that_of_a_dead_one() -> None:
    example = a_guest_in_silence()
    example.when_host_reports(inventory(1, domain_observation())).then(ev.HostBecameLive(host=HOST))
    assert not example.pool.hosts[HOST].is_unreachable
    assert example.pool.hosts[HOST].lost_count == 0
    told = [alert.body for alert in example.pool.alerts.values()]
    assert told[1].startswith(
        "host-1 does not respond: no lease since 10.0 s. It may still run vm."
    )
    assert told[2:] == ["host-1 responds again."]


def test_evidence_of_death_ends_the_unreachable_status() -> None:
    example = a_guest_in_silence()
    example.when_lost(HOST).then(ev.HostDeclaredDead(host=HOST, evidence="lease expired"))
    assert not example.pool.may_run_guests(HOST)
    example.when(request_for("VM.power_state_reset", vm=VM)).then_apply()


def test_a_host_is_marked_unreachable_once_and_never_if_dead() -> None:
    example = given(*a_pool(), SILENT, ev.HostDeclaredDead(host=HOST_2, evidence=""))
    for host in (HOST, HOST_2):
        assert decide_host_unreachable(example.pool, host, "still") == []
    example.and_given(HostBecameUnreachable(host=HOST_2, evidence="too late"))
    assert not example.pool.may_run_guests(HOST_2)
    assert len(example.pool.alerts) == 2


@pytest.mark.parametrize("has_watchdog", [True, False])
def test_a_watchdog_is_noted_when_it_comes_or_goes(*, has_watchdog: bool) -> None:
    before = HostWatchdogChanged(host=HOST, has_watchdog=not has_watchdog)
    example = given(*a_pool(), before)
    noted = decide_watchdog_seen(example.pool, HOST, has_watchdog=has_watchdog)
    assert noted == [HostWatchdogChanged(host=HOST, has_watchdog=has_watchdog)]
    example.and_given(*noted)
    assert decide_watchdog_seen(example.pool, HOST, has_watchdog=has_watchdog) == []


def test_events_about_a_removed_host_change_nothing() -> None:
    forgotten: list[ev.Event] = [
        ev.HostDeclaredDead(host=HOST, evidence=""),
        ev.HostForgotten(host=HOST),
    ]
    example = given(
        *a_pool(), *forgotten, SILENT, HostWatchdogChanged(host=HOST, has_watchdog=False)
    )
    assert decide_watchdog_seen(example.pool, HOST, has_watchdog=False) == []
    assert example.pool.record.forgotten_hosts == {host_uuid(1): 1}
    example.and_given(host_joined(3), ev.HostForgotten(host=host_ref(3)))
    assert example.pool.record.forgotten_hosts == {host_uuid(1): 1}, "nobody ever ran a guest there"
    example.and_given(host_joined(1))
    assert not example.pool.record.forgotten_hosts
    # Its agent may remember that the host was declared dead once, and runs no command from before
    # the last time.
    assert example.pool.hosts[HOST].lost_count == 1
    assert not example.pool.hosts[HOST].has_been_live
