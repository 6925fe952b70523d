"""An unresponsive host gets no new work that another host can do, and its status is true."""

from collections.abc import Callable
from typing import Any, Final

import pytest

from pool_master.core.explain.reasons import reasons_of
from pool_master.core.ha.planner import layout_of
from pool_master.core.hosts.unresponsive import decide_responsiveness, host_statuses
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import (
    HaPaused,
    HostBecameUnreachable,
    HostResponsive,
    HostUnresponsive,
    HostWatchdogChanged,
)
from pool_master.core.maintenance.evacuation_plan import plan_evacuation
from pool_master.core.reconciler.storage.scans import decide_scans, reassign_scans
from pool_master.core.recovery.restarts import decide_restarts
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.pool import HostOperationRecord
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.storage.nbd import plan_export
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import CommandSucceeded
from shared.xenapi.host_status import HostState, HostStatus
from shared.xenapi.refs import HostRef
from tests.support.controllers import run_until_stable
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    HOST_3,
    POOL,
    VM,
    a_pool,
    host_described,
    host_ref,
    running,
    task,
    vm_created,
)
from tests.support.spec import Example, given
from tests.support.storage import (
    SR,
    VDI,
    a_disk,
    an_sr,
    host_lost_while_cloning,
    host_succeeded,
    storage_observation,
)
from tests.unit.pool_master.core.balancing import affinity_moves as moves
from tests.unit.pool_master.core.ha.restarts import ENABLED, PROTECTED, guest, memory, vm_ref
from tests.unit.pool_master.core.maintenance import reboots as maintenance

NEW_DISK: Final = {
    "SR": SR,
    "virtual_size": str(GIB),
    "type": "user",
    "sharable": False,
    "read_only": False,
    "other_config": {},
}
CALLS: Final[tuple[tuple[Any, ...], ...]] = (
    ("VM.start", VM, False, False),
    ("VM.clone", VM, "clone"),
    ("VM.copy", VM, "copy", SR),
    ("VM.snapshot", VM, "snapshot"),
    ("VDI.create", NEW_DISK),
    ("VDI.clone", VDI, {}),
    ("VDI.snapshot", VDI, {}),
    ("VDI.copy", VDI, SR),
    ("VDI.resize", VDI, str(2 * GIB)),
    ("VDI.destroy", VDI),
    ("SR.scan", SR),
)


def marked(*hosts: HostRef) -> list[ev.Event]:
    return [HostUnresponsive(host=host) for host in hosts]


def busy_hosts(example: Example) -> list[HostRef]:
    return [x.host for x in example.pool.operations.values() if isinstance(x, HostOperationRecord)]


# --- the choice of hosts


@pytest.mark.parametrize("call", CALLS, ids=lambda call: call[0])
@pytest.mark.parametrize("responsive", [HOST, HOST_2, HOST_3], ids=["1", "2", "3"])
def test_work_goes_to_the_responsive_host(call: tuple[Any, ...], responsive: HostRef) -> None:
    others = [host for host in (HOST, HOST_2, HOST_3) if host != responsive]
    example = a_disk(*marked(*others), hosts=3).when_called(*call).then_apply()
    assert busy_hosts(example) == [responsive]


@pytest.mark.parametrize("call", CALLS, ids=lambda call: call[0])
def test_work_is_accepted_if_no_host_is_responsive(call: tuple[Any, ...]) -> None:
    assert busy_hosts(a_disk(*marked(HOST, HOST_2)).when_called(*call).then_apply())


def test_a_host_that_the_user_names_gets_the_work() -> None:
    example = a_disk(*marked(HOST)).when_called("VM.start_on", VM, HOST, False, False).then_apply()
    assert busy_hosts(example) == [HOST]


def test_responsiveness_takes_precedence_over_affinity() -> None:
    example = given(*a_pool(), vm_created(affinity=HOST), *marked(HOST))
    assert busy_hosts(example.when_called("VM.start", VM, False, False).then_apply()) == [HOST_2]


def test_a_responsive_host_in_maintenance_is_preferred_for_storage() -> None:
    example = a_disk(*marked(HOST), ev.HostDisabled(host=HOST_2))
    assert busy_hosts(example.when_called("VDI.create", NEW_DISK).then_apply()) == [HOST_2]


def test_backups_read_from_a_responsive_host() -> None:
    pool = a_disk(*marked(HOST)).pool
    found = plan_export(pool, pool.vdis[VDI])
    assert found is not None
    assert found[0].ref == HOST_2


@pytest.mark.parametrize(("avoided", "chosen"), [(HOST_2, HOST_3), (HOST_3, HOST_2)])
def test_restarts_and_evacuations_avoid_the_host(avoided: HostRef, chosen: HostRef) -> None:
    example = given(*a_pool(3), ENABLED, *guest("a"), *guest("b"), *marked(avoided))
    assert [*plan_evacuation(example.pool, HOST).destinations.values()] == [chosen, chosen]
    run_until_stable(example.when_lost(HOST).then_apply(), decide_restarts)
    assert busy_hosts(example) == [chosen, chosen]


def test_a_restart_that_was_planned_on_the_host_goes_elsewhere() -> None:
    due = ev.VmRestartScheduled(vm=VM, cause=RestartCause.HOST_DEAD, host=HOST)
    example = given(*a_pool(), ENABLED, vm_created(**PROTECTED), due, *marked(HOST))
    run_until_stable(example, decide_restarts)
    assert busy_hosts(example) == [HOST_2]


def test_avoiding_the_host_leaves_no_protected_vm_without_memory() -> None:
    sizes = [host_described(2, memory_total=3 * GIB), host_described(3, memory_total=5 * GIB)]
    vms = [*guest("small", order=1, **memory(2)), *guest("big", order=2, **memory(4))]
    example = given(*a_pool(3), *sizes, ENABLED, *vms, *marked(HOST_2))
    run_until_stable(example.when_lost(HOST).then_apply(), decide_restarts)
    assert example.vm(vm_ref("small")).scheduled_to_be_resident_on == HOST_2


@pytest.mark.parametrize("host", [HOST, HOST_2], ids=["source", "destination"])
def test_an_affinity_move_waits(host: HostRef) -> None:
    example = given(*a_pool(), *running(affinity=HOST_2), *marked(host)).after(moves.WAIT_S)
    assert moves.look(example) == {}
    assert moves.look(example.and_given(HostResponsive(host=host))) == {VM: HOST_2}


@pytest.mark.parametrize("host", [HOST, HOST_2], ids=["destination", "source"])
def test_the_return_of_a_guest_waits(host: HostRef) -> None:
    example = given(*a_pool(), *running()).when_called("host.evacuate", HOST).then_apply()
    maintenance.look(example)
    maintenance.arrived(example)
    maintenance.look(example)
    maintenance.look(example.and_given(ev.HostEnabled(host=HOST), *marked(host)))
    assert busy_hosts(example) == []
    maintenance.look(example.and_given(HostResponsive(host=host)))
    assert example.vm().scheduled_to_be_resident_on == HOST


def test_a_scheduled_scan_waits() -> None:
    example = a_disk(
        *host_lost_while_cloning(3, VDI), ev.HostBecameLive(host=HOST_3), *marked(HOST_3)
    )
    run_until_stable(example, decide_scans)
    assert busy_hosts(example) == []
    run_until_stable(example.and_given(HostResponsive(host=HOST_3)), decide_scans)
    assert busy_hosts(example) == [HOST_3]


def test_a_scan_in_progress_is_reassigned_and_the_first_result_is_ignored() -> None:
    example = (
        given(*a_pool(), *an_sr(1, 2), *marked(HOST_2)).when_called("SR.scan", SR).then_apply()
    )
    first = example.pool.in_flight(StorageOperationRecord)[task(1)].command_id
    run_until_stable(example.and_given(*marked(HOST)), reassign_scans)
    assert busy_hosts(example) == [HOST]
    run_until_stable(example.and_given(HostResponsive(host=HOST_2)), reassign_scans)
    late = CommandSucceeded(
        command_id=first, task=task(1), vm_uuid="", incarnation=0, storage=storage_observation()
    )
    example.when_host_reports(late).then()
    host_succeeded(example, 1, host=2).then_apply().when_called("VDI.create", NEW_DISK).then_apply()


# --- the mark


def test_the_mark_changes_neither_the_failover_plan_nor_the_alerts() -> None:
    example = given(*a_pool(3), ENABLED, *guest("a"))
    run_until_stable(example, decide_restarts)
    before = layout_of(example.pool), len(example.pool.alerts)
    run_until_stable(example.and_given(*marked(HOST_2, HOST_3)), decide_restarts)
    assert (layout_of(example.pool), len(example.pool.alerts)) == before


@pytest.mark.parametrize("end", [ev.HostDeclaredDead, HostBecameUnreachable])
def test_only_live_hosts_are_marked(end: Callable[..., ev.Event]) -> None:
    example = given(*a_pool(), *marked(HOST), end(host=HOST, evidence="no lease"))
    assert not example.host().is_unresponsive
    changes = {HOST: True, HOST_2: True, host_ref(9): True}
    assert decide_responsiveness(example.pool, changes) == marked(HOST_2)


# --- the status


def status(*facts: ev.Event, silent: tuple[HostRef, ...] = (HOST,)) -> str:
    example = given(*a_pool(3), *facts, *marked(HOST))
    now = datetime_from_us(example.now_us)
    return host_statuses(example.pool, dict.fromkeys(silent, 41.2), now)[HOST].text


def test_the_status_counts_down_to_the_failover() -> None:
    assert status(ENABLED, *guest("a")) == "unresponsive, failover in 42 s"
    held = ev.HaRestartsSuspended(pool=POOL, until_us=given().now_us + 100_000_000)
    assert status(ENABLED, *guest("a"), held) == "unresponsive, failover in 100 s"


@pytest.mark.parametrize(
    "facts",
    [
        guest("a"),
        [ENABLED, *guest("a", ha_restart_priority="")],
        [ENABLED, *guest("a"), HaPaused(pool=POOL, until_us=2**60 // 1_000)],
        [ENABLED, *guest("a"), HostWatchdogChanged(host=HOST, has_watchdog=False)],
    ],
    ids=["HA is off", "no protected VM", "HA is paused", "no watchdog"],
)
def test_the_status_promises_no_failover_that_cannot_follow(facts: list[ev.Event]) -> None:
    assert status(*facts) == "unresponsive"


def test_the_status_promises_no_failover_if_too_many_hosts_are_unresponsive() -> None:
    assert status(ENABLED, *guest("a"), silent=(HOST, HOST_2)) == "unresponsive"


def test_a_marked_host_that_sends_heartbeats_is_recovering() -> None:
    assert status(ENABLED, *guest("a"), silent=()) == "recovering"


@pytest.mark.parametrize("ref", [HOST, VM, POOL], ids=["host", "VM", "pool"])
def test_the_reasons_include_the_status(ref: str) -> None:
    example = given(*a_pool(), *running(), *marked(HOST))
    reasons = reasons_of(example.pool, ref, {HOST: HostStatus(HostState.UNRESPONSIVE, 42)})
    assert f"{example.host().name_label} is unresponsive" in [x.stable_state for x in reasons]
    assert f"{example.host().name_label} is unresponsive, failover in 42 s" in [
        reason.state for reason in reasons
    ]
