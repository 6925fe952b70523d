"""Deriving metrics from the counters of libvirt and Linux."""

import pytest

from host_agent.core.metrics.disk_traffic import Traffic, traffic_counts
from host_agent.core.metrics.domain_stats import DiskStats, disk_stats, guest_counts, guest_levels
from host_agent.core.metrics.periods import CompletedPeriod, Span, consolidate
from host_agent.core.metrics.proc import cpu_counts, disk_counts, interface_counts
from host_agent.core.metrics.rates import Reading, metrics_between
from host_agent.core.metrics.simulated import load_of

VM = "vm"


def reading(at_s: float, **counts: float) -> Reading:
    return Reading(at_s=at_s, counts={VM: counts}, levels={VM: {"memory": 64.0}})


def test_counters_become_shares_and_rates_of_the_time_between() -> None:
    before = reading(10.0, cpu0=1.0, cpu1=2.0, vif_0_rx=1_000)
    now = reading(15.0, cpu0=6.0, cpu1=2.0, vif_0_rx=2_000)
    assert metrics_between(before, now) == {
        VM: {"memory": 64.0, "cpu0": 1.0, "cpu1": 0.0, "cpu_avg": 0.5, "vif_0_rx": 200.0}
    }


def test_a_restarted_guest_has_no_rates_until_its_second_reading() -> None:
    assert metrics_between(reading(10.0, cpu0=9.0), reading(15.0, cpu0=1.0))[VM] == {"memory": 64.0}
    assert metrics_between(None, reading(15.0, cpu0=1.0))[VM] == {"memory": 64.0}


def test_a_latency_is_the_mean_duration_of_the_requests_between_two_readings() -> None:
    idle = Traffic(512, 1, 9_000)
    before = traffic_counts("vbd_xvda", read=Traffic(0, 100, 1e6), write=idle)
    now = traffic_counts("vbd_xvda", read=Traffic(0, 150, 1.1e6), write=idle)
    found = metrics_between(reading(10.0, **before), reading(15.0, **now))[VM]
    assert (found["vbd_xvda_iops_read"], found["vbd_xvda_read_latency"]) == (10, 2_000)
    assert (found["vbd_xvda_iops_write"], found["vbd_xvda_write_latency"]) == (0, 0)


def test_idle_periods_do_not_lower_an_average_latency() -> None:
    def row(iops: float, latency: float) -> dict[str, Span]:
        values = {"vbd_xvda_iops_read": iops, "vbd_xvda_read_latency": latency}
        return {name: Span(value, value, value) for name, value in values.items()}

    found = consolidate(
        [row(0, 0), row(0, 0), row(30, 1_000), row(10, 5_000)], CompletedPeriod(20, 5, 20)
    )
    assert (found["vbd_xvda_iops_read"].average, found["vbd_xvda_read_latency"].average) == (
        10,
        2_000,
    )
    assert consolidate([row(0, 0)], CompletedPeriod(5, 5, 5)) == row(0, 0)


def test_libvirts_statistics_have_xenservers_names_and_units() -> None:
    stats = {
        "vcpu.current": 1,
        "vcpu.0.time": 2_500_000_000,
        "vcpu.0.wait": 7,
        "balloon.current": 65_536,
        "balloon.unused": 100,
        "balloon.usable": 200,
        "net.count": 1,
        "net.0.rx.bytes": 10,
        "net.0.tx.bytes": 20,
    }
    disks = {"vda": DiskStats(read=Traffic(30, 3, 300), write=Traffic(40, 4, 400), write_end=50)}
    assert guest_counts(stats, disks) == {
        "cpu0": 2.5,
        "vif_0_rx": 10,
        "vif_0_tx": 20,
        "vbd_xvda_read": 30,
        "vbd_xvda_write": 40,
        "vbd_xvda_iops_read": 3,
        "vbd_xvda_iops_write": 4,
        "vbd_xvda_read_latency": 300,
        "vbd_xvda_write_latency": 400,
    }
    stats |= {"balloon.maximum": 64 << 10, "balloon.last-update": 100}
    assert guest_levels(stats, 105) == {"memory": 64 << 20, "memory_internal_free": 200}


def test_a_drives_furthest_write_is_that_of_the_file_below_its_filters() -> None:
    reads = {"rd_bytes": 1, "rd_operations": 5, "rd_total_time_ns": 7_000}
    writes = {"wr_bytes": 2, "wr_operations": 6, "wr_total_time_ns": 8_000}
    node = {"stats": {**reads, **writes, "wr_highest_offset": 3}}
    image = {**node, "parent": {"stats": {"wr_highest_offset": 4}}, "backing": node}
    devices = [
        {**node, "qdev": "/machine/peripheral/virtio-disk0/virtio-backend", "parent": image},
        {**node, "qdev": "sata0-0-2"},
        {**node, "qdev": "/machine/system.flash0"},
    ]
    assert disk_stats(devices, {"virtio-disk0": "vda", "sata0-0-2": "sdc"}) == {
        "vda": DiskStats(read=Traffic(1, 5, 7), write=Traffic(2, 6, 8), write_end=4),
        "sdc": DiskStats(read=Traffic(1, 5, 7), write=Traffic(2, 6, 8), write_end=3),
    }


def test_a_machines_counters_are_those_of_its_hardware() -> None:
    stat = "cpu  9 9 9 9 9 9 9 9 9 9\ncpu0 100 0 50 900 70 10 20 20 5 0\nintr 5\n"
    assert cpu_counts(stat, 100) == {"cpu0": 2.0}
    net = "Inter-|\n face |bytes\n  eth0: 11 1 0 0 0 0 0 0 22 1 0 0 0 0 0 0\n vnet0: 5 0 0 0 0 0 0 0 5\n"
    assert interface_counts(net, ["eth0"]) == {"pif_eth0_rx": 11, "pif_eth0_tx": 22}
    disks = "   8  0 sda 5 0 2 7 6 0 4 8 0 0 0\n   8  1 sda1 5 0 9 0 6 0 9 0 0 0 0\n"
    assert disk_counts(disks, ["sda"]) == traffic_counts(
        "disk_sda", read=Traffic(1_024, 5, 7_000), write=Traffic(2_048, 6, 8_000)
    )


@pytest.mark.parametrize("name", ["a", "b", "c"])
def test_a_simulated_load_changes_with_time_and_is_repeatable(name: str) -> None:
    loads = [load_of(name, at_s) for at_s in range(0, 86_400, 600)]
    assert loads == [load_of(name, at_s) for at_s in range(0, 86_400, 600)]
    assert all(0 < load <= 1 for load in loads)
    assert max(loads) > 1.5 * min(loads)
