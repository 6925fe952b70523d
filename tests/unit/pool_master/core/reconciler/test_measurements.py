"""A measurement is recorded if it can change a decision, or if clients have waited long for it."""

from random import Random

import pytest
from msgspec.structs import replace

from host_agent.core.metrics.free_memory import FreeMemory
from pool_master.core.balancing.load_moves import DESTINATION_MARGIN
from pool_master.core.log import events as ev
from pool_master.core.log.storage_events import SrMeasured, VdiMeasured
from pool_master.core.reconciler.guest_loads import ERROR_SHARE_MAX, decide_loads
from pool_master.core.rules.capacity.load import busy_threshold, host_load
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import GuestLoad
from shared.protocol.storage import DirectoryUsage
from shared.xenapi.refs import VdiRef, derive
from tests.support.facts import GIB, HOST, MIB, a_pool, running
from tests.support.idle_day import events_of_a_day
from tests.support.load import HOUR_S, VCPUS, guest, inventory_with, master_context, ref_of
from tests.support.spec import Example, given
from tests.support.storage import SR, VDI, an_sr, vbd_created, vdi_created

TIB = 1_024 * GIB


def test_an_idle_pool_of_three_hosts_records_at_most_20_events_per_vm_and_day() -> None:
    events = events_of_a_day(3, 50, cpus=96)
    assert events.total() <= 20 * 50, events
    assert {"VmLoadReported", "VdiMeasured", "SrMeasured", "HostFreeMemoryReported"} <= {*events}


# --- CPU load


def load_of(name: str, share: float) -> GuestLoad:
    return GuestLoad(vm_uuid=derive(name, "VM"), incarnation=1, vcpus=(share,) * VCPUS)


def recorded(example: Example, **shares: float) -> list[str]:
    """Report these loads of the VCPUs, and return the names of the VMs that get an event."""
    loads = [load_of(name, share) for name, share in shares.items()]
    events = decide_loads(example.pool, HOST, loads, master_context(example).now)
    example.record(events)
    return [example.vm(x.vm).config.name_label for x in events if isinstance(x, ev.VmLoadReported)]


def test_the_recorded_load_of_a_host_is_close_to_the_truth_and_exact_about_being_busy() -> None:
    assert ERROR_SHARE_MAX <= DESTINATION_MARGIN
    random, shares = Random(1), {f"vm{number}": 0.1 for number in range(8)}
    example = given(*a_pool(), *(x for name in shares for x in guest(name, HOST, 10)))
    threshold, seen = busy_threshold(example.pool), set()
    for _ in range(1_000):
        for name in random.sample([*shares], 3):
            shares[name] = random.randrange(20) / 100
        recorded(example, **shares)
        true, known = min(1.0, sum(shares.values())), host_load(example.pool, HOST)
        assert abs(true - known) <= ERROR_SHARE_MAX + 1e-9
        assert known == pytest.approx(true) or max(true, known) <= threshold
        seen.add((true > threshold, known == pytest.approx(true)))
    assert seen == {(True, True), (False, True), (False, False)}


def test_only_the_vms_that_explain_a_change_of_the_total_get_an_event() -> None:
    example = given(*a_pool(), *(x for name in "abc" for x in guest(name, HOST, 10)))
    assert recorded(example, a=0.16, b=0.11, c=0.1) == []
    assert recorded(example, a=0.16, b=0.11, c=0.15) == ["a", "c"]
    assert sorted(recorded(example, a=0.36, b=0.11, c=0.0)) == ["a", "c"]


@pytest.mark.parametrize(("share", "hours"), [(1.0, 2), (0.25, 8)])
def test_clients_see_a_larger_change_of_a_small_vm_sooner(share: float, hours: int) -> None:
    example = given(*a_pool(cpu_count=128), *guest("web", HOST, 0))
    assert recorded(example.after(hours * HOUR_S - 60), web=share) == []
    assert recorded(example.after(120), web=share) == ["web"]


def test_the_load_of_a_boot_is_replaced_immediately() -> None:
    example = given(*a_pool(cpu_count=128), *guest("web", HOST, 100))
    example.pool.put(with_changes(example.vm(ref_of("web")), placed_us=example.now_us))
    assert recorded(example.after(240), web=0.1) == ["web"]
    assert recorded(example.after(600), web=0.5) == []


def test_an_inventory_records_each_load_once_and_ends_with_its_sequence_number() -> None:
    example = given(*a_pool(), *guest("web", HOST, None))
    report = inventory_with(example, *[load_of("web", 0.1)] * 1_000)
    events = example.when_host_reports(report).events
    assert sum(isinstance(x, ev.VmLoadReported) for x in events) == 1
    assert isinstance(events[-1], ev.HostReportsRecorded)


# --- disks


@pytest.mark.parametrize(
    ("before", "now", "free", "is_refresh", "is_recorded"),
    [
        (10 * GIB, 10 * GIB + 900 * MIB, TIB, False, False),
        (10 * GIB, 11 * GIB, TIB, False, True),
        (0, 200 * MIB, TIB, False, False),
        (0, 300 * MIB, TIB, False, True),
        (10 * GIB, 10 * GIB + 200 * MIB, TIB, True, True),
        (10 * GIB, 10 * GIB + 50 * MIB, TIB, True, False),
        (0, 20 * MIB, GIB, False, True),
    ],
)
def test_a_small_growth_of_a_disk_waits_unless_space_is_short(
    *, before: int, now: int, free: int, is_refresh: bool, is_recorded: bool
) -> None:
    example = given(*a_pool(), *an_sr(1), vdi_created(), *running(), vbd_created())
    example.and_given(VdiMeasured(vdi=VDI, virtual_size=GIB, physical_utilisation=before))
    images = {example.pool.vdis[VDI].location: now}
    usage = DirectoryUsage(size=2 * TIB, used=2 * TIB - free, images=images, is_refresh=is_refresh)
    example.when_host_reports(usage).then_apply()
    assert example.pool.vdis[VDI].physical_utilisation == (now if is_recorded else before)


@pytest.mark.parametrize(("percent", "is_recorded"), [(5, False), (89, True)])
def test_the_usage_of_an_sr_is_recorded_when_it_matters(percent: int, *, is_recorded: bool) -> None:
    size, used = 100 * GIB, percent * GIB
    example = given(*a_pool(), *an_sr(1), vdi_created(), *running(), vbd_created())
    example.and_given(SrMeasured(sr=SR, physical_size=size, physical_utilisation=used))
    images = {example.pool.vdis[VDI].location: 0}
    example.when_host_reports(
        DirectoryUsage(size=size, used=used + 920 * MIB, images=images)
    ).then_apply()
    assert (example.pool.srs[SR].physical_utilisation > used) is is_recorded


def test_an_image_gets_its_final_size_after_a_snapshot() -> None:
    base = VdiRef("OpaqueRef:base")
    images = replace(vdi_created(base), managed=False), vdi_created(parent=base)
    example = given(*a_pool(), *an_sr(1), *images, *running(), vbd_created())
    usage = DirectoryUsage(size=TIB, used=GIB, images={example.pool.vdis[base].location: 99 * MIB})
    example.when_host_reports(usage).then_apply()
    assert example.pool.vdis[base].physical_utilisation == 99 * MIB


# --- free memory


def test_free_memory_follows_a_new_guest_and_is_then_reported_once_an_hour() -> None:
    state, times = FreeMemory(), []
    for now_s in range(0, 6 * HOUR_S, 5):
        host = {"memory_total_kib": 1_000.0, "memory_free_kib": 100.0 + now_s * 7 % 811}
        values = {"": host, **({"vm": {}} if now_s >= 4 * HOUR_S else {})}
        before, state = state, state.after_sample(values, now_s)
        times += [now_s] * (state.reported != before.reported)
    assert len([x for x in times if 2 * HOUR_S <= x < 4 * HOUR_S]) == 2
    after_start = [x - 4 * HOUR_S for x in times if x >= 4 * HOUR_S]
    assert after_start == [0, *(5 * 2**n for n in range(11))]
