"""Polls the guest agents, VCPU load and UEFI variables of guests, and reports changes.

Each kind of report has a rate limit per VM (shared/protocol/guest_limits.py). A change above the
limit is reported by a later poll. A guest agent that responds slowly is queried in a separate lane,
so that it delays neither other guests nor other libvirt calls. The last reports are stored only in
memory, so they are repeated after a restart of the host agent.
"""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

import anyio
import structlog
from anyio.abc import TaskGroup
from msgspec import structs

from host_agent.core.guest_agent.silence import REBOOTING, RESPONDING, AgentSilence
from host_agent.core.metrics.guest_load import LoadHistory, LoadSample, update_load
from host_agent.shell.ports.hypervisor import Hypervisor, HypervisorUnavailable
from host_agent.shell.reports.filesystem_usage import FilesystemUsage
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol.guest_limits import (
    AGENT_REPORTS,
    MONITOR_WAIT_S_MAX,
    REBOOT_REPORTS,
    VARIABLE_REPORTS,
    RateLimit,
    sanitize,
)
from shared.protocol.messages import (
    DomainChange,
    DomainChanged,
    DomainObservation,
    DomainState,
    EfiVariablesChanged,
    GuestChanged,
    GuestInfo,
    GuestLoad,
)

# The minimum time between reports of a running guest's UEFI variables. They can take 350 KB, and
# stay in the event log.
VARIABLES_INTERVAL_S: Final = 600.0
# The first guest agent reports of an incarnation are not rate-limited, because clients wait for the
# guest's IP address.
UNLIMITED_BOOT_REPORTS: Final = 3
# The limits on concurrent guest agent queries. Each query occupies one of the eight threads of the
# libvirt adapter.
FAST_QUERIES_MAX: Final = 3
SLOW_QUERIES_MAX: Final = 1
# After a query that took longer than this, the guest stays in the slow lane for
# SLOW_LANE_DURATION_S.
SLOW_QUERY_THRESHOLD_S: Final = 2.0
SLOW_LANE_DURATION_S: Final = 600.0

Report = GuestChanged | EfiVariablesChanged | DomainChanged

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Guest:
    """The observations and reports of one incarnation."""

    latest: GuestInfo | None = None
    reported: GuestInfo | None = None
    report_count: int = 0
    load: LoadHistory = field(default_factory=LoadHistory)
    variables: str = ""
    variables_due_at: float = 0.0
    silence: AgentSilence = field(default_factory=AgentSilence)
    has_unreported_reboot: bool = False
    has_unreported_watchdog_reset: bool = False
    is_being_queried: bool = False
    slow_until: float = 0.0


@dataclass(slots=True)
class _Buckets:
    """The token buckets of one VM's reports.

    They are retained across incarnations, because a guest can cause a new incarnation by rebooting.
    """

    full_at: dict[str, float] = field(default_factory=dict)

    def take(self, kind: type[Report], limit: RateLimit, *, byte_count: int = 0) -> bool:
        """Return whether a report of this kind is permitted now, and count it if it is."""
        now = anyio.current_time()
        full_at = self.full_at.get(kind.__name__, now)
        if now < limit.permitted_at(full_at):
            return False
        self.full_at[kind.__name__] = limit.charge(full_at, now, byte_count=byte_count)
        return True

    def are_full(self) -> bool:
        return all(at <= anyio.current_time() for at in self.full_at.values())


class GuestWatch:
    """Polls the guest agents, VCPU load and UEFI variables of one host's guests.

    Changes are passed to `report`, subject to a rate limit per VM. Guest agents that respond are
    also queried for `filesystems`, which are metrics and are not reported. The loads are sent with
    the host's inventory. A guest's first load requests an inventory, because placement waits for it.
    So does a QEMU that stops or resumes responding.
    """

    def __init__(
        self,
        hypervisor: Hypervisor,
        report: Callable[[Report], Awaitable[object]],
        internal_errors: InternalErrorHandler,
        *,
        period_s: float,
        filesystems: FilesystemUsage | None = None,
        request_inventory: Callable[[], object] = lambda: None,
    ) -> None:
        self._request_inventory = request_inventory
        self._filesystems = filesystems
        self._hypervisor = hypervisor
        self._report = report
        self._internal_errors = internal_errors
        self._period_s = period_s
        self._guests: dict[tuple[str, int], _Guest] = {}
        self._buckets: dict[str, _Buckets] = {}
        self._hung: set[str] = set()
        self._fast_lane = anyio.CapacityLimiter(FAST_QUERIES_MAX)
        self._slow_lane = anyio.CapacityLimiter(SLOW_QUERIES_MAX)

    async def run(self) -> None:
        """Poll all guests once every `period_s`, until cancelled.

        The first poll comes after one period. An unavailable hypervisor is only logged.
        """
        async with anyio.create_task_group() as queries:
            while True:
                await anyio.sleep(self._period_s)
                try:
                    await self.poll_all(queries)
                except HypervisorUnavailable as error:
                    log.warning("guests.observation_postponed", why=str(error))

    def defer_if_rate_limited(self, changed: DomainChanged) -> bool:
        """Apply the rate limit to a reboot, and return whether its report must be deferred.

        A later poll reports a deferred reboot. Other changes, including a reboot that has stopped
        the domain, are never deferred.
        """
        seen = changed.observation
        if changed.change is not DomainChange.REBOOTED or seen.domid < 0:
            return False
        is_deferred = not self._buckets_of(seen).take(DomainChanged, REBOOT_REPORTS)
        guest = self._guest(seen)
        guest.has_unreported_reboot = is_deferred
        guest.has_unreported_watchdog_reset = is_deferred and (
            changed.is_by_watchdog or guest.has_unreported_watchdog_reset
        )
        return is_deferred

    def note_change(self, changed: DomainChanged) -> None:
        """Give the guest agent of a rebooted guest more time before it counts as silent."""
        if changed.change is DomainChange.REBOOTED:
            self._guest(changed.observation).silence = REBOOTING

    def guest_agents(self, domains: Iterable[DomainObservation]) -> dict[str, bool]:
        """Return the value of `HostInventory.guest_agents` for an inventory's domains."""
        return {
            seen.vm_uuid: guest.silence.verdict
            for seen in domains
            if (guest := self._guests.get((seen.vm_uuid, seen.incarnation)))
            and guest.silence.verdict is not None
        }

    def monitor_waits_s(self, domains: Iterable[DomainObservation]) -> dict[str, int]:
        """Return the value of `HostInventory.monitor_waits_s` for an inventory's domains."""
        waits_s = self._hypervisor.monitor_waits_s()
        keys = ((seen.vm_uuid, seen.incarnation) for seen in domains)
        return {key[0]: waits_s[key] for key in keys if key in waits_s}

    def guest_loads(self) -> tuple[GuestLoad, ...]:
        """Return the value of `HostInventory.guest_loads`."""
        return tuple(
            GuestLoad(vm_uuid=vm_uuid, incarnation=incarnation, vcpus=guest.load.reported)
            for (vm_uuid, incarnation), guest in self._guests.items()
            if guest.load.reported
        )

    def _guest(self, seen: DomainObservation) -> _Guest:
        return self._guests.setdefault((seen.vm_uuid, seen.incarnation), _Guest())

    def _buckets_of(self, seen: DomainObservation) -> _Buckets:
        return self._buckets.setdefault(seen.vm_uuid, _Buckets())

    async def poll_all(self, queries: TaskGroup) -> None:
        """Poll the VCPU load, guest agent and UEFI variables of all active guests once.

        Guest agent queries continue in the task group `queries`, and a guest whose last query is
        still running is not queried again. Changes and deferred reboots are reported, subject to
        the rate limits. The stored state of guests that are no longer active is discarded.
        """
        active = [seen for seen in await self._hypervisor.inventory() if seen.domid >= 0]
        self._guests = {(seen.vm_uuid, seen.incarnation): self._guest(seen) for seen in active}
        self._buckets = {vm: each for vm, each in self._buckets.items() if not each.are_full()}
        if self._filesystems:
            self._filesystems.retain(self._guests)
        hung = {vm for vm, x in self.monitor_waits_s(active).items() if x >= MONITOR_WAIT_S_MAX}
        if hung != self._hung:
            self._hung = hung
            self._request_inventory()
        unmeasured = [guest for guest in self._guests.values() if not guest.load.reported]
        for seen in active:
            guest = self._guest(seen)
            with self._internal_errors.isolate(f"the observation of VM {seen.vm_uuid}"):
                await self._poll_load(seen, guest)
                if not guest.is_being_queried:
                    guest.is_being_queried = True
                    queries.start_soon(self._poll_agent, seen, guest)
                await self._poll_variables(seen, guest)
                await self._report_deferred_reboot(seen, guest)
        if any(guest.load.reported for guest in unmeasured):
            self._request_inventory()

    async def _report_deferred_reboot(self, seen: DomainObservation, guest: _Guest) -> None:
        if not guest.has_unreported_reboot:
            return
        current = await self._hypervisor.observe(seen.vm_uuid)
        if current is None or current.incarnation != seen.incarnation:
            return
        rebooted = DomainChanged(
            change=DomainChange.REBOOTED,
            observation=current,
            is_by_watchdog=guest.has_unreported_watchdog_reset,
        )
        if current.state is DomainState.RUNNING and not self.defer_if_rate_limited(rebooted):
            await self._report(rebooted)

    async def _poll_variables(self, seen: DomainObservation, guest: _Guest) -> None:
        """Report a running guest's changed UEFI variables, so that they survive a host failure.

        After a change, the variables are not read again for VARIABLES_INTERVAL_S. The VM's rate
        limit may postpone the report.
        """
        if anyio.current_time() < guest.variables_due_at:
            return
        variables = await self._hypervisor.efi_variables(seen.vm_uuid)
        if not variables or variables == guest.variables:
            return
        guest.variables_due_at = anyio.current_time() + VARIABLES_INTERVAL_S
        buckets = self._buckets_of(seen)
        if buckets.take(EfiVariablesChanged, VARIABLE_REPORTS, byte_count=len(variables)):
            guest.variables = variables
            await self._report(
                EfiVariablesChanged(
                    vm_uuid=seen.vm_uuid, incarnation=seen.incarnation, variables=variables
                )
            )

    async def _poll_agent(self, seen: DomainObservation, guest: _Guest) -> None:
        try:
            with self._internal_errors.isolate(f"the observation of VM {seen.vm_uuid}"):
                if seen.state is DomainState.RUNNING and not seen.is_asleep:
                    await self._query_agent(seen, guest)
                else:
                    guest.silence = guest.silence.after_pause()
                await self._report_agent(seen, guest)
        except HypervisorUnavailable as error:
            log.debug("guest.query_postponed", vm=seen.vm_uuid, why=str(error))
        finally:
            guest.is_being_queried = False

    async def _query_agent(self, seen: DomainObservation, guest: _Guest) -> None:
        is_slow = anyio.current_time() < guest.slow_until
        async with self._slow_lane if is_slow else self._fast_lane:
            started_at = anyio.current_time()
            info = await self._hypervisor.query_guest_agent(seen.vm_uuid, seen.incarnation)
            if info is not None and self._filesystems:
                await self._filesystems.refresh(seen.vm_uuid, seen.incarnation)
        if anyio.current_time() - started_at > SLOW_QUERY_THRESHOLD_S:
            guest.slow_until = anyio.current_time() + SLOW_LANE_DURATION_S
        guest.silence = RESPONDING if info else guest.silence.after_failure(anyio.current_time())
        if info is not None:
            # The pool ignores other interfaces, such as those of containers, which change often.
            macs = {mac.lower() for mac in seen.nics}
            addresses = {mac: found for mac, found in info.addresses.items() if mac in macs}
            guest.latest = sanitize(structs.replace(info, addresses=addresses))
        elif guest.latest is not None:
            guest.latest = structs.replace(guest.latest, is_live=False)

    async def _report_agent(self, seen: DomainObservation, guest: _Guest) -> None:
        if guest.latest is None or guest.latest == guest.reported:
            return
        is_permitted = self._buckets_of(seen).take(GuestChanged, AGENT_REPORTS)
        if is_permitted or guest.report_count < UNLIMITED_BOOT_REPORTS:
            guest.reported = guest.latest
            guest.report_count += 1
            await self._report(
                GuestChanged(vm_uuid=seen.vm_uuid, incarnation=seen.incarnation, guest=guest.latest)
            )

    async def _poll_load(self, seen: DomainObservation, guest: _Guest) -> None:
        if not guest.load.is_sample_due(anyio.current_time()):
            return
        times = await self._hypervisor.vcpu_times(seen.vm_uuid, seen.incarnation)
        if not times:
            return
        sample = LoadSample(at_s=anyio.current_time(), times=times)
        full_at, kind = self._buckets_of(seen).full_at, GuestLoad.__name__
        _, guest.load, full_at[kind] = update_load(
            guest.load, sample, full_at.get(kind, sample.at_s)
        )
