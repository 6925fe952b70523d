"""The host agent measures the silence of guest agents only while their guests run."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, cast

import anyio

from host_agent.core.guest_agent.silence import REBOOT_TIMEOUT_S, SILENCE_TIMEOUT_S
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.reports.guest_watch import GuestWatch
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol.guest_limits import REBOOT_REPORTS
from shared.protocol.messages import (
    DomainChange,
    DomainChanged,
    DomainObservation,
    DomainState,
    GuestInfo,
)
from tests.support.facts import VM_UUID, domain_observation
from vmpool.simulator.world.virtual_time import virtual

PERIOD_S = 30.0
HOUR_S = 3_600.0


@dataclass
class Host:
    """A hypervisor with one guest, and the reports about that guest."""

    state: DomainState = DomainState.RUNNING
    responds: bool = True
    is_available: bool = True
    reports: list[object] = field(default_factory=list)

    def monitor_waits_s(self) -> dict[tuple[str, int], int]:
        return {}

    async def inventory(self) -> tuple[DomainObservation, ...]:
        if not self.is_available:
            raise HypervisorUnavailable("the guests are frozen")
        return (domain_observation(self.state),)

    async def observe(self, _vm_uuid: str) -> DomainObservation:
        return domain_observation(self.state)

    async def query_guest_agent(self, _vm_uuid: str, _incarnation: int) -> GuestInfo | None:
        return GuestInfo() if self.responds else None

    async def vcpu_times(self, _vm_uuid: str, _incarnation: int) -> tuple[float, ...]:
        return ()

    async def efi_variables(self, _vm_uuid: str) -> str:
        return ""

    async def report(self, body: object) -> None:
        self.reports.append(body)


@asynccontextmanager
async def watching(host: Host) -> AsyncIterator[GuestWatch]:
    errors = InternalErrorHandler(fatal=(Exception,))
    watch = GuestWatch(cast("Any", host), host.report, errors, period_s=PERIOD_S)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch.run)
        assert await verdict_after(watch, PERIOD_S + 1) is True
        host.responds = False
        yield watch
        tasks.cancel_scope.cancel()


async def verdict_after(watch: GuestWatch, seconds: float) -> bool | None:
    await anyio.sleep(seconds)
    return watch.guest_agents([domain_observation()]).get(VM_UUID)


def reboot(*, is_by_watchdog: bool = False) -> DomainChanged:
    return DomainChanged(
        change=DomainChange.REBOOTED,
        observation=domain_observation(),
        is_by_watchdog=is_by_watchdog,
    )


@virtual
async def test_an_agent_is_silent_after_the_timeout_until_it_responds() -> None:
    host = Host()
    async with watching(host) as watch:
        assert await verdict_after(watch, SILENCE_TIMEOUT_S) is None
        assert await verdict_after(watch, PERIOD_S) is False
        host.responds = True
        assert await verdict_after(watch, PERIOD_S) is True


@virtual
async def test_the_time_in_which_a_guest_is_paused_or_frozen_does_not_count() -> None:
    host = Host()
    async with watching(host) as watch:
        assert await verdict_after(watch, SILENCE_TIMEOUT_S) is None
        host.state = DomainState.PAUSED
        assert await verdict_after(watch, HOUR_S) is None
        host.state = DomainState.RUNNING
        assert await verdict_after(watch, 2 * PERIOD_S) is None
        host.is_available = False
        assert await verdict_after(watch, HOUR_S) is None
        host.is_available = True
        assert await verdict_after(watch, 2 * PERIOD_S) is None
        assert await verdict_after(watch, SILENCE_TIMEOUT_S) is False


@virtual
async def test_a_rebooting_guest_gets_more_time() -> None:
    async with watching(Host()) as watch:
        watch.note_change(reboot())
        assert await verdict_after(watch, REBOOT_TIMEOUT_S) is None
        assert await verdict_after(watch, PERIOD_S) is False


@virtual
async def test_a_deferred_reboot_still_names_the_watchdog() -> None:
    host = Host()
    async with watching(host) as watch:
        for _ in range(REBOOT_REPORTS.burst):
            assert not watch.defer_if_rate_limited(reboot())
        assert watch.defer_if_rate_limited(reboot(is_by_watchdog=True))
        assert watch.defer_if_rate_limited(reboot())
        await anyio.sleep(HOUR_S)
        changes = [each for each in host.reports if isinstance(each, DomainChanged)]
        assert changes == [reboot(is_by_watchdog=True)]
