"""A decision does limited work if many objects are due at once, and each object gets its turn."""

from collections.abc import Callable
from typing import Final

import pytest

from pool_master.core.apply import alert_store
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance import evacuation_steps, failback
from pool_master.core.protection import status
from pool_master.core.protection.snapshot_schedules import runs
from pool_master.core.state.alert import ALERTS_MAX, new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.schedule import SnapshotRun
from pool_master.core.state.task import Operation
from pool_master.core.storage import coalescing
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass, VmOperation
from shared.xenapi.refs import NULL
from tests.support.call_counts import count_calls
from tests.support.controllers import alerts, context_of
from tests.support.facts import GIB, MASTER, VM, VM_UUID, a_pool, host_ref, vm_created
from tests.support.merges import an_image
from tests.support.spec import Example, given
from tests.support.storage import a_disk
from tests.unit.pool_master.core.ha.restarts import ENABLED
from tests.unit.pool_master.core.maintenance.evacuations import guest, vm_ref
from tests.unit.pool_master.core.protection.snapshot_schedules.runs import HOUR_S, VMSS, scheduled

HOSTS: Final = range(1, 7)


def decide(example: Example, controller: Callable[[Pool, Context], list[ev.Event]]) -> int:
    """Record one decision a second later, and return the number of its events."""
    events = controller(example.pool, context_of(example.after(1)))
    example.record(events, MASTER)
    return len(events)


def test_a_sample_is_ordered_and_reaches_every_item() -> None:
    example, items = given(*a_pool(1)), range(7)
    samples = [context_of(example.after(1)).sample(items, 3) for _ in range(50)]
    assert all(len(x) == 3 and x == sorted({*x}) for x in samples)
    assert {item for x in samples for item in x} == {*items}
    assert context_of(example).sample(items, 9) == [*items]


def test_not_every_alert_above_the_limit_scans_all_alerts(monkeypatch: pytest.MonkeyPatch) -> None:
    scans, kind = count_calls(monkeypatch, alert_store, "_alerts_to_evict"), MessageClass.VM
    raised = (
        new_alert_event(x, catalog.VM_FILESYSTEM_FULL, "", cls=kind, obj_uuid=VM_UUID, about=x)
        for x in map(str, range(ALERTS_MAX + 100))
    )
    example = given(*a_pool(1), vm_created(), *raised)
    assert (len(scans), len(example.pool.alerts)) == (10, ALERTS_MAX)


def test_overdue_replicas_are_marked_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "OVERDUE_VMS_PER_DECISION_MAX", 2, raising=False)
    example = given(*a_pool(1), *(x for name in "abc" for x in guest(name)))
    for vm in map(vm_ref, "abc"):
        example.when_called("VM.replicate_to_pool", vm, "attic", 900, [1]).then_apply()
        made = context_of(example).now
        example.when_called("VM.report_site_replica", vm, "", "", made, 4096, -1).then_apply()
    example.after(HOUR_S)
    assert [decide(example, status.decide_overdue_replicas) for _ in range(3)] == [4, 2, 0]


def test_busy_vms_fail_in_batches_after_one_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "VMS_TRIED_MAX", 2, raising=False)
    example = scheduled().and_given(*(x for name in "abcde" for x in guest(name)))
    example.when_called("VM.set_snapshot_schedule", VM, NULL).then_apply()
    for vm in map(vm_ref, "abcde"):
        example.when_called("VM.set_snapshot_schedule", vm, VMSS).then_apply()
        example.when_called("VM.clean_shutdown", vm).then_apply()
    decide(example.after(HOUR_S), runs.decide_snapshots)
    example.after(runs.BUSY_TIMEOUT.total_seconds())
    assert [decide(example, runs.decide_snapshots) for _ in range(4)] == [4, 4, 2, 1]
    assert len(alerts(example, "VMSS_SNAPSHOT_FAILED")) == 5
    assert not example.pool.in_flight(SnapshotRun)


def test_merges_are_sampled_and_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coalescing, "IMAGES_PER_DECISION_MAX", 2, raising=False)
    monkeypatch.setattr(coalescing, "CONCURRENT_MERGES_MAX", 3, raising=False)
    chains = (
        (an_image(f"{x}0"), an_image(f"{x}1", f"{x}0"), an_image(x, f"{x}1", managed=True))
        for x in "abcdef"
    )
    example = a_disk(*(image for chain in chains for image in chain))
    started = [decide(example, coalescing.decide_merges) for _ in range(40)]
    assert max(started) <= 2
    assert sum(started) == 3
    assert coalescing.has_pending_merges(example.pool)


def stopping_hosts() -> Example:
    """Hosts that shut down their two guests, which have the orders 0 and 1, before they reboot."""
    vms = (guest(f"{h}-{n}", host=host_ref(h), order=n) for h in HOSTS for n in (0, 1))
    example = given(*a_pool(len(HOSTS), memory_total=64 * GIB), *(x for vm in vms for x in vm))
    for host in HOSTS:
        example.when_called("host.reboot", host_ref(host), "shutdown").then_apply()
    return example


def finish_stops(example: Example) -> None:
    for x in example.pool.in_flight(Operation).values():
        example.record([ev.VmHalted(vm=x.vm, reason="test"), ev.TaskSucceeded(task=x.task)])


def test_an_evacuation_does_not_try_to_stop_the_guests_of_all_other_hosts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    example = stopping_hosts()
    finish_stops(example)
    stops = count_calls(monkeypatch, evacuation_steps, "stop_guest")
    decide(example, evacuation_steps.decide_evacuations)
    stopping = {vm.ref for vm in example.guests.values() if vm.current_operations}
    assert stopping == {vm_ref(f"{host}-0") for host in HOSTS}
    assert len(stops) <= len(HOSTS) + 1


@pytest.mark.parametrize("limit", ["EVENTS_MAX", "PLACEMENTS_MAX"])
def test_returns_are_spread_over_decisions_and_keep_their_order(
    monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(failback, limit, 2, raising=False)
    example = stopping_hosts()
    for _ in range(2):
        decide(example, evacuation_steps.decide_evacuations)
        finish_stops(example)
    for host in map(host_ref, HOSTS):
        task = example.pool.evacuation_of(host)
        assert task is not None
        example.record([ev.TaskSucceeded(task=task), ev.HostEnabled(host=host)])
    example.and_given(ENABLED, guest("down", ha_restart_priority="restart", ha_always_run=True)[0])
    assert max(decide(example, failback.decide_returns) for _ in range(10)) <= 3
    starts = example.pool.in_flight(Operation).values()
    assert {(x.kind, x.vm) for x in starts} == {
        (VmOperation.START_ON, vm_ref(f"{host}-0")) for host in HOSTS
    }
