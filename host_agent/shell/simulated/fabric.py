"""The domains of a simulated cluster, which real hypervisors and guests would hold: the ground truth for checkers.

Rules: synchronous and without tasks, so that nothing depends on a living agent. What takes time (a shutdown, a migration)
is stored with the time at which it happens, and is applied by the first access after that. The hand-over of a migration is
one atomic `move` in the store. As with libvirt's VIR_MIGRATE_PAUSED, a guest arrives paused and stays so until its host is
told to resume it.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, MutableMapping
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from host_agent.shell.ports.hypervisor import MergeDisk
from host_agent.shell.simulated.disk_locks import SimulatedLocks
from host_agent.shell.simulated.fabric_store import FabricStore, MemoryStore, SimulatedDomain
from host_agent.shell.simulated.merges import merge, take_back_merges
from host_agent.shell.simulated.storage import copy_content, disk_key
from shared.protocol.messages import DomainChange, DomainState
from shared.protocol.storage import DiskConfig
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit
from shared.xenapi.errors import OperationNotAllowed

Listener = Callable[[str], None]

NOTHING: Final[Mapping[str, str]] = {}
ACTIVE_STATES: Final = (DomainState.RUNNING, DomainState.PAUSED)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningGuest:
    """A running or paused guest."""

    host: str
    vm_uuid: str
    incarnation: int
    state: DomainState


def loop_time() -> float:
    """Return the running loop's time, virtual or not; outside of a loop the monotonic clock."""
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return time.monotonic()


class SimulatedFabric:
    """All hosts of one simulated cluster; a host exists from its first use."""

    def __init__(
        self,
        store: FabricStore | None = None,
        *,
        clock: Callable[[], float] = loop_time,
        disks: MutableMapping[str, bytes] | None = None,
    ) -> None:
        self.store: FabricStore = store or MemoryStore()
        self.locks = SimulatedLocks(self.store)
        self._disks = disks
        self._clock = clock
        self._listeners: dict[str, Listener] = {}

    def listen(self, host: str, listener: Listener | None) -> None:
        """Call `listener(vm_uuid)` on every change on the host; a new listener replaces the previous one."""
        if listener is None:
            self._listeners.pop(host, None)
        else:
            self._listeners[host] = listener

    # Changes by guests and by the environment.

    def running(self) -> list[RunningGuest]:
        """Return all running and paused guests of all hosts; two of one VM are the worst possible failure."""
        return [
            RunningGuest(
                host=host,
                vm_uuid=domain.config.vm_uuid,
                incarnation=domain.config.incarnation,
                state=domain.state,
            )
            for host in self.store.hosts()
            for domain in self.domains(host)
            if domain.state in ACTIVE_STATES and not domain.is_frozen
        ]

    def guest_power_off(self, vm_uuid: str) -> None:
        """Power off the guest, as by itself."""
        self._change_running(vm_uuid, lambda domain: stopped(domain, DomainChange.POWERED_OFF))

    def guest_reboot(self, vm_uuid: str) -> None:
        """Reboot the guest, as by itself; it ends if the VM's settings say so."""
        self._change_running(vm_uuid, rebooted)

    def guest_crash(self, vm_uuid: str) -> None:
        """Crash the guest; its domain is preserved if the VM's settings say so."""
        self._change_running(vm_uuid, crashed)

    def kill_host(self, host: str) -> None:
        """Cut a host's power: its guests and incoming copies end, their definitions stay on its disk."""
        with self.store.lock():
            for domain in self._domains_now(host):
                if domain.comes_from:
                    self.store.remove(host, domain.config.vm_uuid)
                else:
                    self.store.write(host, stopped(domain, DomainChange.DESTROYED))
            self.store.set_dead(host, dead=True)

    def revive_host(self, host: str) -> None:
        """Restore a host's power; it runs no guests."""
        with self.store.lock():
            self.store.set_dead(host, dead=False)

    def is_dead(self, host: str) -> bool:
        """Return whether the host is without power."""
        return self.store.is_dead(host)

    # Changes by a host's hypervisor.

    def now(self) -> float:
        """Return the fabric's time."""
        return self._clock()

    def domains(self, host: str) -> list[SimulatedDomain]:
        """Return the host's domains, by VM, except incoming copies."""
        with self.store.lock():
            return [domain for domain in self._domains_now(host) if not domain.comes_from]

    def look(self, host: str, vm_uuid: str) -> SimulatedDomain | None:
        """Return one domain, or an incoming copy of it."""
        with self.store.lock():
            return self._domain_now(host, vm_uuid)

    def put(self, host: str, domain: SimulatedDomain) -> None:
        """Store a domain, replacing the previous state."""
        with self.store.lock():
            self._write(host, domain)

    def change(
        self,
        host: str,
        vm_uuid: str,
        changed: Callable[[SimulatedDomain | None], SimulatedDomain | None],
    ) -> SimulatedDomain | None:
        """Replace a domain atomically by what `changed` returns for it; None removes it."""
        with self.store.lock():
            before = self._domain_now(host, vm_uuid)
            after = changed(before)
            if after is not before:
                if after is not None:
                    self._write(host, after)
                else:
                    self.store.remove(host, vm_uuid)
                    self._notify(host, vm_uuid)
            return after

    def mirror(
        self, host: str, domain: SimulatedDomain, there: str, new: DiskConfig, *, above: str = ""
    ) -> None:
        """Give a disk of the host `there` the content of the domain's disk with the same device name.

        If that is built right on the image `above`, only what is above it.

        Raises:
            VdiMissing: one of them does not exist.
        """
        source = _disk_of(domain, new.device)
        if self._disks is not None and source != new:
            copy_content(self._disks, disk_key(host, source), disk_key(there, new), above=above)

    def merge(self, host: str, domain: SimulatedDomain, job: MergeDisk) -> None:
        """Merge images of the domain's disk."""
        key = disk_key(host, _disk_of(domain, job.device))
        if self._disks is not None:
            merge(self._disks, key, job)

    def take_back_merges(self, host: str, disks: tuple[DiskConfig, ...]) -> None:
        """Undo merges of these disks' images that the pool does not know of, before a domain gets them."""
        if self._disks is not None:
            take_back_merges(self._disks, host, disks)

    def begin_migration(
        self,
        host: str,
        vm_uuid: str,
        destination: str,
        *,
        ends_at: float,
        disks: tuple[DiskConfig, ...] = (),
        above: Mapping[str, str] = NOTHING,
    ) -> bool:
        """Begin a migration to `destination` that ends at `ends_at`; return False if it is impossible."""
        with self.store.lock():
            domain = self._domain_now(host, vm_uuid)
            if domain is None or domain.moves_to or destination == host:
                return False
            there = self._domain_now(destination, vm_uuid)
            is_taken = there is not None and (there.domid >= 0 or bool(there.comes_from))
            if is_taken or self.store.is_dead(destination):
                return False
            for disk in disks:
                self.mirror(host, domain, destination, disk, above=above.get(disk.device, ""))
            leaving = replace(domain, moves_to=destination, moves_at=ends_at, moves_disks=disks)
            # The source first: a copy without a migrating source is removed by the next access.
            self._write(host, leaving)
            copy = replace(leaving, state=DomainState.PAUSED, domid=-1, powers_off_at=0.0)
            self._write(destination, replace(copy, moves_to="", comes_from=host))
            return True

    def end_migration(self, host: str, vm_uuid: str) -> None:
        """Abort an outgoing migration, if there is one."""
        with self.store.lock():
            domain = self._domain_now(host, vm_uuid)
            if domain is not None and domain.moves_to:
                self._write(host, _staying(domain))

    def cut_hand_over(self, host: str, vm_uuid: str, *, arrived: bool) -> None:
        """Interrupt a migration at its hand-over, with the result that libvirt would have.

        `arrived`: only the destination's answer is lost, so it has a complete copy, and the source resumes. Otherwise the
        copy is lost, and the source stays paused until the agent decides.
        """
        with self.store.lock():
            domain = self._domain_now(host, vm_uuid)
            if domain is None or not domain.moves_to:
                return
            if arrived:
                self._write(domain.moves_to, as_arrived(domain))
                self._write(host, _staying(domain))
            else:
                standing = replace(_staying(domain), state=DomainState.PAUSED, is_undecided=True)
                self._write(host, standing)

    # Timed changes.

    def _domains_now(self, host: str) -> list[SimulatedDomain]:
        found = (self._advance(host, domain) for domain in self.store.domains(host))
        return [domain for domain in found if domain is not None]

    def _domain_now(self, host: str, vm_uuid: str) -> SimulatedDomain | None:
        domain = self.store.read(host, vm_uuid)
        return domain and self._advance(host, domain)

    def _advance(self, host: str, domain: SimulatedDomain) -> SimulatedDomain | None:
        """Apply the changes that are due, and return the domain after them."""
        now = self.now()
        vm_uuid = domain.config.vm_uuid
        if domain.moves_to == host:
            # The process that moved it died before it wrote the new state.
            arrived = as_arrived(domain)
            self._write(host, arrived)
            return arrived
        if domain.comes_from:
            source = self.store.read(domain.comes_from, vm_uuid)
            if source is None or source.moves_to != host:
                # The only place that removes the copy of a migration that has ended.
                self.store.remove(host, vm_uuid)
                return None
            self._advance(domain.comes_from, source)
            return self.store.read(host, vm_uuid)
        if domain.is_frozen:
            return domain
        move_is_due = 0 < domain.moves_at <= now
        runs = domain.state is DomainState.RUNNING
        is_first = not move_is_due or domain.powers_off_at <= domain.moves_at
        if runs and 0 < domain.powers_off_at <= now and is_first:
            off = stopped(domain, DomainChange.POWERED_OFF)
            self._write(host, off)
            return off
        return self._move(host, domain) if move_is_due else domain

    def _move(self, host: str, domain: SimulatedDomain) -> SimulatedDomain | None:
        vm_uuid = domain.config.vm_uuid
        copy = self.store.read(domain.moves_to, vm_uuid)
        if copy is None or copy.comes_from != host or self.store.is_dead(domain.moves_to):
            staying = _staying(domain)
            self._write(host, staying)
            return staying
        self.store.move(host, domain.moves_to, vm_uuid)
        self._write(domain.moves_to, as_arrived(domain))
        self._notify(host, vm_uuid)
        return None

    def _change_running(
        self, vm_uuid: str, changed: Callable[[SimulatedDomain], SimulatedDomain]
    ) -> None:
        for host in self.store.hosts():
            self.change(
                host,
                vm_uuid,
                lambda domain: (
                    changed(domain)
                    if domain is not None
                    and domain.state is DomainState.RUNNING
                    and not domain.is_frozen
                    else domain
                ),
            )

    def _write(self, host: str, domain: SimulatedDomain) -> None:
        if domain.state is DomainState.RUNNING and not domain.has_run:
            domain = replace(domain, has_run=True)
        self.store.write(host, domain)
        self._notify(host, domain.config.vm_uuid)

    def _notify(self, host: str, vm_uuid: str) -> None:
        if listener := self._listeners.get(host):
            listener(vm_uuid)


def _disk_of(domain: SimulatedDomain, device: str) -> DiskConfig:
    disk = next((disk for disk in domain.config.disks if disk.device == device), None)
    if disk is None:
        raise OperationNotAllowed(f"the guest has no {device}")
    return disk


def new_domid(incarnation: int, *, moves: int = 0) -> int:
    """Return a domain id, which differs for every start and every arrival."""
    return incarnation * 1_000 + moves


def happened(domain: SimulatedDomain, change: DomainChange) -> SimulatedDomain:
    """Return the domain with a change recorded."""
    return replace(domain, changes=domain.changes + 1, last_change=change)


def stopped(domain: SimulatedDomain, change: DomainChange) -> SimulatedDomain:
    """Return the inactive domain after it has stopped; one that already has is not changed."""
    if domain.domid < 0:
        return domain
    off = replace(_staying(domain), state=DomainState.SHUTOFF, domid=-1, powers_off_at=0.0)
    return happened(replace(off, is_frozen=False), change)


def frozen(domain: SimulatedDomain) -> SimulatedDomain:
    """Return the domain after its host has frozen it. A migration that is under way fails."""
    return replace(_staying(domain) if domain.moves_to else domain, is_frozen=True)


def rebooted(domain: SimulatedDomain) -> SimulatedDomain:
    """Return the domain after a reboot of its guest."""
    if domain.config.actions_after_reboot is OnNormalExit.DESTROY:
        return stopped(domain, DomainChange.REBOOTED)
    return happened(domain, DomainChange.REBOOTED)


PRESERVING: Final = (
    OnCrashBehaviour.PRESERVE,
    OnCrashBehaviour.COREDUMP_AND_DESTROY,
    OnCrashBehaviour.COREDUMP_AND_RESTART,
)


def crashed(domain: SimulatedDomain) -> SimulatedDomain:
    """Return the domain after a crash of its guest."""
    if domain.config.actions_after_crash in PRESERVING:
        return happened(replace(domain, state=DomainState.CRASHED), DomainChange.CRASHED)
    return replace(stopped(domain, DomainChange.CRASHED), state=DomainState.CRASHED)


def with_disks(
    disks: tuple[DiskConfig, ...], others: tuple[DiskConfig, ...]
) -> tuple[DiskConfig, ...]:
    """Return the disks, with `others` instead of those with the same device names."""
    by_name = {disk.device: disk for disk in others}
    return tuple(by_name.get(disk.device, disk) for disk in disks)


def _staying(domain: SimulatedDomain) -> SimulatedDomain:
    return replace(domain, moves_to="", moves_at=0.0, moves_disks=(), is_undecided=False)


def as_arrived(domain: SimulatedDomain) -> SimulatedDomain:
    """Return the domain as it arrives, paused. A requested shutdown continues once it is resumed."""
    config = replace(domain.config, disks=with_disks(domain.config.disks, domain.moves_disks))
    moved = replace(
        _staying(domain),
        config=config,
        domid=domain.domid + 1,
        state=DomainState.PAUSED,
        has_run=False,
    )
    return happened(moved, DomainChange.MIGRATED_IN)
