"""Keeps the host state of running guests as desired, and reports what it cannot repair.

Problem: other programs delete bridges and flush firewalls. libvirt sets that state up only once, so
a running guest silently loses its network, its filters or its limits.

Mechanism: each round runs all checks. A fault that two consecutive rounds find is repaired, by one
task for each guest or bridge, so that a hanging repair delays no round. A fault that persists is
reported as unrepaired. A lapse of protection is stored until a leader has acknowledged it.

Safety: the second round lets the agent's own commands, and a restarting service, finish their work.
A guest's repair excludes the commands that change the same state, and checks again, so it never
undoes one (I57). It does not wait for other commands, such as a suspend, which can take long. A new
agent reports nothing about unrepaired faults until it has had the time to find them again.

See docs/design/host-health.md#drift.
"""

import asyncio
import signal
import uuid
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, Final, Protocol

import msgspec
import structlog
from msgspec.structs import replace

from host_agent.shell.drift.checks import Finding, Owner, find_drift
from host_agent.shell.drift.faults import AgentStep, OnLibvirt, Step
from host_agent.shell.drift.snapshot import (
    BRIDGES_FILE,
    COMMAND_TIMEOUT_S,
    NETWORK_DIRECTORY,
    Cache,
    Snapshot,
)
from host_agent.shell.networks.bridges import read_attribute
from host_agent.shell.networks.frame_filter import FrameFilter
from host_agent.shell.qemu.stop_proofs import read_stat, signal_process
from shared.hardware.host_conditions import Dependency, HostCondition
from shared.process.files import write_atomically
from shared.process.programs import run_for_error
from shared.process.threads import PartitionedThreads, suppress_thread_shortage
from shared.protocol.requests.drift import DETAIL_CHARACTERS_MAX, Drift, Item, PoolBridges
from shared.protocol.requests.frame_filter import FilterReport, SyncFrameFilter
from shared.xenapi.errors import XenApiError

ROUND_INTERVAL_S: Final = 5.0
ROUNDS_TO_REPAIR: Final = 2
ROUNDS_TO_REPORT: Final = 6
# libvirtd ignores a reload during another one. Each rebuilds the rules of all guests, so the
# interval between the attempts doubles up to this limit.
RELOAD_INTERVAL_ROUNDS_MAX: Final = 60
LIBVIRT_CALLS_MAX: Final = 4
LAPSES_FILE: Final = "lapses.json"
PORTS_FILE: Final = "ports.json"

log = structlog.get_logger(__name__)


class Domains(Protocol):
    """The part of the libvirt adapter that repairs need."""

    def repair_lock(self, vm_uuid: str) -> asyncio.Lock:
        """Return the lock that is held while the VM's NICs or limits are set up or changed."""

    async def repair(self, action: Callable[[Any], object]) -> None:
        """Call `action` with the connection to libvirt, and raise OSError if it fails."""


class DriftWatch:
    """The comparison and repair of one host's state.

    Attributes:
        read_conditions: Returns the host's conditions, or None while they are unknown.
        load_migration_firewall: None if the agent does not restrict the migration ports.
    """

    def __init__(self, directory: Path, domains: Domains, frame_filter: FrameFilter) -> None:
        self.read_conditions: Callable[[], Sequence[HostCondition] | None] = tuple
        self.load_migration_firewall: Callable[[], Awaitable[None]] | None = None
        self._directory, self._domains, self._frame_filter = (
            directory,
            domains,
            frame_filter,
        )
        self._cache, self._threads = Cache(), PartitionedThreads(1, "drift")
        self._libvirt_calls = asyncio.Semaphore(LIBVIRT_CALLS_MAX)
        self._pool_bridges: PoolBridges | None = None
        self._informed_rounds = 0
        # A snapshot that has read nothing yet, which all waiting repairs can therefore share.
        self._unread: Snapshot | None = None
        self._repairing: set[Owner] = set()
        # For each current finding: its number of rounds, the error of its last repair, and the
        # number of rounds from which it may reload libvirt again.
        self._ages: dict[tuple[Owner, Item], int] = {}
        self._errors: dict[tuple[Owner, Item], str] = {}
        self._reloads: dict[tuple[Owner, Item], int] = {}
        # For each finding that includes a lapse, the number of rounds that have confirmed it.
        self._lapse_ages: dict[tuple[Owner, Item], int] = {}
        self._unrepaired: tuple[Drift, ...] | None = None
        self._lapses: dict[str, Drift] = {}
        with suppress(OSError, msgspec.DecodeError):
            self._lapses = msgspec.json.decode(
                (directory / LAPSES_FILE).read_bytes(), type=dict[str, Drift]
            )
        with suppress(OSError, msgspec.DecodeError):
            self._cache.ports = msgspec.json.decode(
                (directory / PORTS_FILE).read_bytes(), type=dict[str, list[str]]
            )
        self._stored = {
            LAPSES_FILE: msgspec.json.encode(self._lapses),
            PORTS_FILE: msgspec.json.encode(self._cache.ports),
        }

    async def synchronize(self, request: SyncFrameFilter) -> FilterReport:
        """Answer the leader's poll with the frame filter's report and the host's drift."""
        self._pool_bridges = request.pool_bridges
        self._lapses = {x: y for x, y in self._lapses.items() if x not in request.recorded_lapses}
        report = await self._frame_filter.synchronize(request)
        return replace(report, unrepaired=self._unrepaired, lapses=dict(self._lapses))

    async def run(self) -> None:
        """Run a round every ROUND_INTERVAL_S, until cancelled."""
        self._repairing.clear()
        async with asyncio.TaskGroup() as tasks:
            while True:
                try:
                    with suppress_thread_shortage():
                        for owner in await self.compare() - self._repairing:
                            self._repairing.add(owner)
                            tasks.create_task(self.repair(owner))
                except OSError as error:
                    log.warning("drift.not_checked", why=str(error))
                await asyncio.sleep(ROUND_INTERVAL_S)

    async def compare(self) -> set[Owner]:
        """Run the checks, update the report, and return the owners whose repair is due."""
        is_informed = self._pool_bridges is not None and self.read_conditions() is not None
        host = self._snapshot()
        findings = await self._threads.run("compare", find_drift, host)
        ages = self._ages = {x[:2]: self._ages.get(x[:2], 0) + 1 for x in findings}
        self._errors = {key: x for key, x in self._errors.items() if key in ages}
        self._reloads = {key: x for key, x in self._reloads.items() if key in ages}
        self._informed_rounds += is_informed
        if self._informed_rounds >= ROUNDS_TO_REPORT:
            lasting = filter(self._has_lasted, findings)
            self._unrepaired = _merge(map(self._describe, lasting))
        lapses = [
            Drift(item=x.item, vms=tuple(x.vms), detail=fault.text)
            for x in self._confirm_lapses(findings)
            for fault in x.faults
            if fault.is_lapse
        ]
        if self._frame_filter.take_lapse():
            vms = tuple(vm for bridge in host.bridges for vm in bridge.vms)
            detail = "the nftables rules of the frame filter were removed or changed"
            lapses.append(Drift(item=Item.FRAME_FILTER, vms=vms, detail=detail))
        await self._store_lapses(lapses)
        await self._store(PORTS_FILE, dict(self._cache.ports))
        if self._pool_bridges is not None:
            await self._store(BRIDGES_FILE, self._pool_bridges)
        return {x.owner for x in findings if self._is_due(x)}

    def _confirm_lapses(self, findings: Sequence[Finding]) -> list[Finding]:
        """Count this round, and return the findings whose lapse it has confirmed.

        A round does not count during a command, because libvirt updates the status file last.
        """
        lapsed = [x for x in findings if any(fault.is_lapse for fault in x.faults)]
        ages = self._lapse_ages = {x[:2]: self._lapse_ages.get(x[:2], 0) for x in lapsed}
        idle = [x for x in lapsed if not self._is_changing(x.owner)]
        for finding in idle:
            ages[finding[:2]] += 1
        return [x for x in idle if ages[x[:2]] == ROUNDS_TO_REPAIR]

    def _has_lasted(self, finding: Finding) -> bool:
        is_old = self._ages[finding[:2]] >= ROUNDS_TO_REPORT
        return is_old or any(x.has_lasted for x in finding.faults)

    def _is_changing(self, owner: Owner) -> bool:
        return bool(owner.vm_uuid) and self._domains.repair_lock(owner.vm_uuid).locked()

    def _snapshot(self) -> Snapshot:
        conditions = (x for x in self.read_conditions() or () if x.dependency is Dependency.NETWORK)
        return Snapshot(
            cache=self._cache,
            pool_bridges=self._pool_bridges or PoolBridges(),
            degraded_bridges=frozenset(x.subject for x in conditions),
            frame_filter_error=self._frame_filter.error,
            has_migration_firewall=self.load_migration_firewall is not None,
        )

    def _describe(self, finding: Finding) -> Drift:
        text, error = "; ".join(x.text for x in finding.faults), self._errors.get(finding[:2])
        detail = f"{text} ({error})" if error else text
        return Drift(item=finding.item, vms=tuple(finding.vms), detail=detail)

    async def _store_lapses(self, new: Sequence[Drift]) -> None:
        """Add lapses, and write all to the file. A lapse that has grown gets a new ID."""
        ids = {lapse: key for key, lapse in self._lapses.items()}
        lapses = self._lapses = {ids.get(x) or str(uuid.uuid4()): x for x in _merge([*ids, *new])}
        await self._store(LAPSES_FILE, lapses)

    async def _store(self, name: str, value: object) -> None:
        """Write a file if it has changed. A full or hanging disk must not prevent a repair."""
        if (content := msgspec.json.encode(value)) != self._stored.get(name):
            with suppress(OSError):
                async with asyncio.timeout(ROUND_INTERVAL_S):
                    await self._threads.run(
                        "file", write_atomically, self._directory / name, content
                    )
                    self._stored[name] = content

    def _is_due(self, finding: Finding) -> bool:
        ages = self._lapse_ages if any(x.is_lapse for x in finding.faults) else self._ages
        is_confirmed = ages.get(finding[:2], 0) >= ROUNDS_TO_REPAIR
        return is_confirmed and any(x.steps for x in finding.faults)

    async def repair(self, owner: Owner) -> None:
        """Try once to repair each item of an owner, and check again after each."""
        tried: set[Item] = set()
        lock = self._domains.repair_lock(owner.vm_uuid) if owner.vm_uuid else nullcontext()
        with suppress(OSError), suppress_thread_shortage():
            async with lock:
                while finding := await self._next_repair(owner, tried):
                    tried.add(finding.item)
                    await self._repair_item(finding)
        self._repairing.discard(owner)

    async def _next_repair(self, owner: Owner, tried: set[Item]) -> Finding | None:
        """Return the next finding to repair. A lapse first waits for the round that records it."""
        host = self._unread = self._unread or self._snapshot()

        def check() -> list[Finding]:
            if self._unread is host:
                self._unread = None
            return find_drift(host, owner)

        for finding in await self._threads.run("check", check):
            is_lapse = any(x.is_lapse for x in finding.faults)
            if finding.item not in tried and (self._is_due(finding) or not is_lapse):
                return finding
        return None

    async def _repair_item(self, finding: Finding) -> None:
        key = finding[:2]
        for fault in (x for x in finding.faults if x.steps):
            try:
                for step in fault.steps:
                    await self._run_step(step, key)
            except (OSError, XenApiError) as error:
                # The first error is retained, so that a varying text causes no events.
                if key not in self._errors:
                    self._errors[key] = " ".join(str(error).split())
                    log.warning("drift.not_repaired", fault=fault.text, why=str(error))
            else:
                if self._ages.get(key, 0) <= ROUNDS_TO_REPORT:
                    log.warning("drift.repair_applied", fault=fault.text, vms=finding.vms)

    async def _run_step(self, step: Step, key: tuple[Owner, Item]) -> None:
        match step:
            case AgentStep.AWAIT_FRAME_FILTER:
                await self._frame_filter.wait_until_enforced()
            case AgentStep.LOAD_MIGRATION_FIREWALL:
                assert self.load_migration_firewall is not None, "the check requires it"
                await self.load_migration_firewall()
            case AgentStep.RELOAD_LIBVIRT:
                age = self._ages.get(key, 0)
                if age < self._reloads.get(key, 0):
                    raise OSError("a reload has not helped: run `systemctl restart libvirtd`")
                await self._threads.run("repair", _reload_libvirt)
                self._reloads[key] = age + min(age, RELOAD_INTERVAL_ROUNDS_MAX)
            case OnLibvirt(action=action):
                async with self._libvirt_calls:
                    await self._domains.repair(action)
            case tuple():
                await self._threads.run("repair", _run_command, step)
            case _:
                await self._threads.run("repair", step)


def _merge(drifts: Iterable[Drift]) -> tuple[Drift, ...]:
    """Return one entry for each item that affects a VM, without repeated causes."""
    by_item: dict[str, list[Drift]] = {}
    for drift in (x for x in drifts if x.vms):
        by_item.setdefault(str(drift.item), []).append(drift)
    merged = []
    for item, parts in by_item.items():
        causes = "; ".join(dict.fromkeys(cause for x in parts for cause in x.detail.split("; ")))
        vms = tuple(sorted({vm for x in parts for vm in x.vms}))
        merged.append(Drift(item=item, vms=vms, detail=causes[:DETAIL_CHARACTERS_MAX]))
    return tuple(merged)


def _run_command(command: Sequence[str]) -> None:
    if error := run_for_error(command, timeout_s=COMMAND_TIMEOUT_S):
        raise OSError(f"`{' '.join(command)}` has failed: {error}")


def _reload_libvirt() -> None:
    """Reload the daemon of libvirt's networks, as `systemctl reload` does."""
    daemon = read_stat(read_attribute(NETWORK_DIRECTORY / "driver.pid") or "0")
    if daemon is None or daemon.name not in {"libvirtd", "virtnetworkd"}:
        raise OSError("libvirtd is not running")
    signal_process(daemon.identity, signal.SIGHUP)
