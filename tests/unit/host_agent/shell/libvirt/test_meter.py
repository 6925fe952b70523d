"""Guests whose statistics fail or stall are omitted from the metrics, with one line in the log."""

import threading
from collections.abc import Callable, Hashable
from typing import Any, TypeVar
from unittest.mock import Mock

import libvirt
import pytest
from structlog.testing import capture_logs

from host_agent.core.metrics.rates import metrics_between
from host_agent.shell.libvirt import meter
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.settings import LibvirtSettings
from shared.protocol.requests.metrics import HOST
from tests.contract.hypervisors import opened

T = TypeVar("T")

pytestmark = pytest.mark.libvirt


class FaultyConnection:
    """A libvirt connection that runs `fault` in each statistics call."""

    def __init__(self, real: Any, fault: Callable[[], object]) -> None:
        self._real, self._fault = real, fault

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def domainListGetStats(self, domains: list[Any], *_flags: int) -> list[Any]:
        self._fault()
        return [(domain, {"balloon.rss": 1}) for domain in domains]


class FaultyHypervisor(LibvirtHypervisor):
    """libvirt's test driver, which always has a guest, with a `FaultyConnection`."""

    def __init__(self, fault: Callable[[], object]) -> None:
        super().__init__(LibvirtSettings(uri="test:///default"))
        self.fault = fault

    async def on_libvirt(self, action: Callable[[Any], T], partition: Hashable = None) -> T:
        return await super().on_libvirt(
            lambda real: action(FaultyConnection(real, self.fault)), partition
        )


async def has_guests(metrics: meter.LibvirtMeter) -> bool:
    return (await metrics.read()).counts.keys() != {HOST}


async def test_a_failure_is_logged_once_until_the_statistics_work_again() -> None:
    def fail() -> None:
        raise libvirt.libvirtError("the monitor has closed")

    hypervisor = FaultyHypervisor(fail)
    async with opened(hypervisor):
        metrics = meter.LibvirtMeter(hypervisor)
        with capture_logs() as lines:
            for fault in (fail, fail, lambda: None, fail):
                hypervisor.fault = fault
                assert await has_guests(metrics) is (fault is not fail)
    assert [line["why"] for line in lines] == 2 * ["the monitor has closed"]


async def test_a_stalled_call_is_logged_once_and_not_waited_for_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    recovered = threading.Event()
    hypervisor = FaultyHypervisor(lambda: recovered.wait(30.0))
    async with opened(hypervisor):
        metrics = meter.LibvirtMeter(hypervisor)
        try:
            with capture_logs() as lines:
                for timeout_s in (0.01, 120.0):
                    monkeypatch.setattr(meter, "_STATS_TIMEOUT_S", timeout_s)
                    assert not await has_guests(metrics)
        finally:
            recovered.set()
    assert [line["event"] for line in lines] == ["metrics.guests_omitted"]


async def test_a_failure_of_the_disk_statistics_is_logged_once_and_keeps_the_other_metrics(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(_domain: object) -> None:
        raise libvirt.libvirtError("the response is too large")

    monkeypatch.setattr(meter, "read_disk_stats", fail)
    hypervisor = FaultyHypervisor(lambda: None)
    async with opened(hypervisor):
        metrics = meter.LibvirtMeter(hypervisor)
        with capture_logs() as lines:
            assert [await has_guests(metrics) for _ in range(3)] == 3 * [True]
    assert [(x["event"], x["why"]) for x in lines] == [
        ("metrics.disks_omitted", "the response is too large")
    ]


async def test_the_rates_of_a_guest_ignore_the_wait_for_other_guests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The guest sends one byte per second, and the second reading ends ten seconds after its own."""
    now_s, delays_s = 0.0, [10.0, 0.0]

    def wait_for_others(*_: object) -> None:
        nonlocal now_s
        now_s += delays_s.pop()

    monkeypatch.setattr(meter, "time", Mock(monotonic=lambda: now_s, time=float))
    monkeypatch.setattr(meter, "loop_time", lambda: now_s)
    monkeypatch.setattr(meter, "guest_counts", lambda stats, _disks: {"sent": stats["sent"]})
    monkeypatch.setattr(meter.LibvirtMeter, "_log_disk_problems", wait_for_others)
    monkeypatch.setattr(
        FaultyConnection, "domainListGetStats", lambda _, x, *_flags: [(x[0], {"sent": now_s})]
    )
    async with opened(hypervisor := FaultyHypervisor(lambda: None)):
        metrics = meter.LibvirtMeter(hypervisor)
        before = await metrics.read()
        now_s += 5.0
        found = metrics_between(before, await metrics.read())
    assert {values["sent"] for uuid, values in found.items() if uuid != HOST} == {1.0}


@pytest.mark.parametrize(
    ("reason", "is_sampled"),
    [(libvirt.VIR_DOMAIN_PAUSED_MIGRATION, False), (libvirt.VIR_DOMAIN_PAUSED_USER, True)],
)
async def test_the_idle_destination_of_a_migration_is_not_sampled(
    monkeypatch: pytest.MonkeyPatch, reason: int, *, is_sampled: bool
) -> None:
    def read_stats(_self: object, domains: list[Any], groups: int, _flags: int) -> list[Any]:
        state = {"state.state": libvirt.VIR_DOMAIN_PAUSED, "state.reason": reason}
        return [(domains[0], state if groups & libvirt.VIR_DOMAIN_STATS_STATE else {})]

    monkeypatch.setattr(FaultyConnection, "domainListGetStats", read_stats)
    async with opened(hypervisor := FaultyHypervisor(lambda: None)):
        assert await has_guests(meter.LibvirtMeter(hypervisor)) is is_sampled
