"""Decides which checks of a validation run on which hosts. The functions are pure.

A validation has two stages. The first one starts guests on each host, and writes to each shared SR
from each of its hosts. The second one needs working hosts: it tests each SR in full, migrations and
networks. It avoids the hosts and SRs on which a guest did not work in the first stage, so that one
fault causes one failure and does not hide the state of everything else.

The selection has this meaning:
- `hosts` restricts where checks run. Other hosts are only partners for migrations and networks.
- `srs` and `networks` restrict what is checked. If either is given, only those objects are tested.

The number of guests is linear in the hosts and PBDs.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import permutations
from typing import Final

from shared.backup.managed_state import OwningJob
from shared.xenapi.validation import Area, CheckResult, Outcome, Selection
from vmpool.validation.inventory import HostInfo, HostState, Inventory, SrInfo

# Enough for both directions between eight kinds of host.
KIND_MIGRATIONS_MAX: Final = 56
ALL_CHECKS: Final = "all checks"

_AGAIN: Final = "Correct the failure or the reason in that row, and validate again."
_HOST_OBSTACLES: Final = {
    HostState.DISABLED: (
        Outcome.SKIPPED,
        "the host is disabled, and accepts no new VMs",
        "Run `vmpool host enable`, and validate again.",
    ),
    HostState.SHUT_DOWN: (
        Outcome.SKIPPED,
        "the host is disabled and offline",
        "Validate again when the host is back in service.",
    ),
    HostState.UNRESPONSIVE: (
        Outcome.FAILED,
        "the host does not respond to the leader",
        "Check the machine and its network, and run `vmpool doctor` on it.",
    ),
    HostState.NOT_QEMU: (
        Outcome.SKIPPED,
        "the host's hypervisor is simulated or is not QEMU, so it cannot run the test guest",
        "Validate a pool whose hosts run QEMU.",
    ),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """A host that can run a test guest, and the SR for the guest's disk."""

    host: str
    host_name: str
    sr: str
    sr_name: str
    host_uuid: str = ""

    def owner(self, job: OwningJob) -> OwningJob:
        """Return the owner for a guest here, whose ID makes this host handle the guest's disks."""
        return OwningJob(job.purpose, self.host_uuid or job.id)


@dataclass(frozen=True, slots=True)
class Migration:
    """The migration of a guest that has booted at `source`. If the SRs differ, its disk moves."""

    source: Place
    destination: Place


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """The hosts, and the pairs (host, SR), on which no guest has worked in the first stage."""

    hosts: frozenset[str] = frozenset()
    attachments: frozenset[tuple[str, str]] = frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class FirstStage:
    """The checks of single hosts.

    Attributes:
        writes: For each host, the shared SRs to which a guest writes from there.
        gaps: The rows for the selected objects that cannot be tested.
    """

    hosts: tuple[Place, ...]
    writes: tuple[tuple[Place, ...], ...]
    gaps: tuple[CheckResult, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class SecondStage:
    """The checks that need working hosts.

    Attributes:
        srs: The place of the full test of each SR.
        network_places: All hosts that can run a guest; None if no network is selected.
        ha: Each host whose HA is checked, with the host that reads its storage heartbeat, if any.
        gaps: The rows for the selected objects that cannot be tested.
    """

    srs: tuple[Place, ...]
    migrations: tuple[Migration, ...]
    network_places: tuple[Place, ...] | None
    ha: tuple[tuple[HostInfo, HostInfo | None], ...]
    gaps: tuple[CheckResult, ...]


def plan_first_stage(inventory: Inventory, selection: Selection) -> FirstStage:
    """Return the checks of each selected host, and its writes to the selected shared SRs."""
    scope = _Scope(inventory, selection, Faults())
    gaps, hosts, writes = list[CheckResult](), [], []
    for host in scope.hosts:
        if host.state is not HostState.READY:
            gaps.append(_gap(Area.HOST, host.name, *_HOST_OBSTACLES[host.state]))
            continue
        srs = scope.usable_srs[host.ref]
        if scope.is_complete and srs:
            hosts.append(_place(host, srs[0]))
        elif scope.is_complete:
            reason, remedy = "the host has no SR for disks", "Create or plug an SR on the host."
            gaps.append(_gap(Area.HOST, host.name, Outcome.SKIPPED, reason, remedy))
        if shared := [_place(host, sr) for sr in srs if sr.is_shared and sr.ref in scope.srs]:
            writes.append(tuple(shared))
        gaps += [_unplugged(host, sr) for sr in scope.srs.values() if host.ref in sr.unplugged]
    return FirstStage(hosts=tuple(hosts), writes=tuple(writes), gaps=tuple(gaps))


def plan_second_stage(inventory: Inventory, selection: Selection, faults: Faults) -> SecondStage:
    """Return the full tests of SRs, the migrations, the network checks and the HA checks."""
    scope = _Scope(inventory, selection, faults)
    gaps = list[CheckResult]()
    srs = tuple(_plan_srs(scope, gaps))
    migrations = tuple(_plan_migrations(scope, gaps)) if scope.is_complete else ()
    has_networks = scope.is_complete or bool(selection.networks)
    return SecondStage(
        srs=srs,
        migrations=migrations,
        network_places=tuple(_place(x, scope.usable_srs[x.ref][0]) for x in scope.working)
        if has_networks
        else None,
        ha=tuple(_plan_ha(scope)) if scope.is_complete else (),
        gaps=tuple(gaps),
    )


class _Scope:
    """The selected objects, and the places that can run guests.

    Attributes:
        is_complete: All areas are tested, because the selection names no SR and no network.
        usable_srs: For each host, the SRs on which it can run a guest, the best choice first.
        working: All hosts, selected or not, that can run a guest.
    """

    def __init__(self, inventory: Inventory, selection: Selection, faults: Faults) -> None:
        self.inventory, self.selection = inventory, selection
        self.is_complete = not (selection.srs or selection.networks)
        self.hosts = [x for x in inventory.hosts if x.ref in selection.hosts or not selection.hosts]
        self.selected = {host.ref for host in self.hosts}
        self.srs = {sr.ref: sr for sr in inventory.srs if self._is_selected(sr)}
        ready = {x.ref for x in inventory.hosts if x.state is HostState.READY} - faults.hosts
        self.usable_srs = defaultdict[str, list[SrInfo]](list)
        for sr in sorted(inventory.srs, key=_preference):
            for host in () if sr.type.has_isos else sr.plugged & ready:
                if (host, sr.ref) not in faults.attachments:
                    self.usable_srs[host].append(sr)
        self.working = [host for host in inventory.hosts if self.usable_srs[host.ref]]

    def _is_selected(self, sr: SrInfo) -> bool:
        if not self.is_complete:
            return sr.ref in self.selection.srs
        is_on_host = not self.selected.isdisjoint(sr.plugged | sr.unplugged)
        return not sr.type.has_isos and (is_on_host or not self.selection.hosts)


def _preference(sr: SrInfo) -> tuple[bool, ...]:
    return not sr.has_room, not sr.is_default, not sr.is_shared


def _plan_srs(scope: _Scope, gaps: list[CheckResult]) -> Iterator[Place]:
    """Yield one place for each SR, spread over the hosts, or append the reason to `gaps`."""
    candidates = defaultdict[str, list[HostInfo]](list)
    for host in scope.hosts:
        for sr in scope.usable_srs[host.ref]:
            candidates[sr.ref].append(host)
    for number, sr in enumerate(scope.srs.values()):
        if hosts := candidates[sr.ref]:
            yield _place(hosts[number % len(hosts)], sr)
            continue
        if sr.type.has_isos:
            why = "an ISO library cannot hold disks", "Select an SR for disks."
        elif scope.selected.isdisjoint(sr.plugged):
            why = "the SR is not plugged on any selected host", "Plug it, or select its host."
        else:
            why = "no selected host can run a guest on it: see the rows of its hosts", _AGAIN
        gaps.append(_gap(Area.STORAGE, sr.name, Outcome.SKIPPED, *why))


def _plan_migrations(scope: _Scope, gaps: list[CheckResult]) -> Iterator[Migration]:
    """Yield migrations into and out of each selected host, and between each two kinds of host.

    Each migration has a new guest, because a guest's CPU and machine type come from the host on
    which it has booted. The way back to that host would prove nothing.
    """
    pairs = {(a.ref, b.ref): (a, b) for a, b in _ring_pairs(scope)}
    covered = {(a.kind, b.kind) for a, b in pairs.values()}
    examples: dict[tuple[str, ...], HostInfo] = {}
    for host in sorted(scope.working, key=lambda host: host.ref not in scope.selected):
        examples.setdefault(host.kind, host)
    between_kinds = [
        (a, b)
        for a, b in permutations(examples.values(), 2)
        if (a.kind, b.kind) not in covered and not scope.selected.isdisjoint((a.ref, b.ref))
    ]
    if omitted := len(between_kinds[KIND_MIGRATIONS_MAX:]):
        reason = f"the pool has too many kinds of host, so {omitted} directions were not tested"
        remedy = "Validate one host of each kind with --host."
        gaps.append(_gap(Area.MIGRATION, "kinds of host", Outcome.SKIPPED, reason, remedy))
    migrating = {ref for pair in pairs for ref in pair}
    for host in (x for x in scope.hosts if x.ref not in migrating):
        if scope.usable_srs[host.ref]:
            why = "no other host can run a guest", "Validate again when two hosts are in service."
        else:
            why = "the host cannot run a guest: see its other rows", _AGAIN
        gaps.append(_gap(Area.MIGRATION, host.name, Outcome.SKIPPED, *why))
    for source, destination in (*pairs.values(), *between_kinds[:KIND_MIGRATIONS_MAX]):
        here, there = scope.usable_srs[source.ref], scope.usable_srs[destination.ref]
        common = next((sr for sr in here if sr in there and sr.has_room), None)
        yield Migration(_place(source, common or here[0]), _place(destination, common or there[0]))


def _ring_pairs(scope: _Scope) -> Iterator[tuple[HostInfo, HostInfo]]:
    """Yield a pair of hosts (source, destination) into and out of each selected working host.

    The hosts of each CPU vendor form a ring, because guests cannot migrate between vendors.
    Selected hosts have each other as partners if possible.
    """
    for host in scope.working:
        if host.ref not in scope.selected:
            continue
        alike = [x for x in scope.working if x.vendor == host.vendor]
        rings = ([x for x in alike if x.ref in scope.selected], alike, scope.working)
        if ring := next((each for each in rings if len(each) > 1), None):
            position = ring.index(host)
            yield host, ring[(position + 1) % len(ring)]
            yield ring[position - 1], host


def _plan_ha(scope: _Scope) -> Iterator[tuple[HostInfo, HostInfo | None]]:
    states = (HostState.READY, HostState.DISABLED)
    live = [host for host in scope.inventory.hosts if host.state in states]
    for host, reader in zip(live, _rotated(live), strict=True):
        if host.ref in scope.selected:
            yield host, None if reader is host else reader


def _rotated(hosts: Sequence[HostInfo]) -> list[HostInfo]:
    return [*hosts[1:], *hosts[:1]]


def _place(host: HostInfo, sr: SrInfo) -> Place:
    return Place(
        host=host.ref, host_name=host.name, sr=sr.ref, sr_name=sr.name, host_uuid=host.uuid
    )


def _unplugged(host: HostInfo, sr: SrInfo) -> CheckResult:
    reason = "the SR's PBD is not plugged, so the host cannot run VMs with disks there"
    remedy = "Plug it with `vmpool pbd-plug`, which shows the cause if that fails."
    return _gap(Area.STORAGE, f"{sr.name} on {host.name}", Outcome.FAILED, reason, remedy)


def _gap(area: Area, subject: str, outcome: Outcome, reason: str, remedy: str) -> CheckResult:
    return CheckResult(
        area=area, subject=subject, check=ALL_CHECKS, outcome=outcome, reason=reason, remedy=remedy
    )
