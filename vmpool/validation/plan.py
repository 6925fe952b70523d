"""Decides which checks of a validation run on which hosts. The functions are pure.

A validation has two stages. The first one starts guests on each host, and writes to each shared SR
from each of its hosts. The second one needs working hosts: it tests each SR in full, that hosts
share their shared SRs, migrations and networks. It avoids the hosts and SRs on which a guest did not
work in the first stage, so that one fault causes one failure and does not hide the state of
everything else.

The selection has this meaning:
- `hosts` restricts where checks run. Other hosts are only partners in checks that need two.
- `srs` and `networks` restrict what is checked. If either is given, only those objects are tested.

Apart from PAIRS_MAX migrations, the number of guests is linear in the hosts and PBDs.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import permutations
from typing import Final

from msgspec.structs import replace

from shared.backup.managed_state import OwningJob
from shared.xenapi.validation import Area, CheckResult, Outcome, Selection
from vmpool.validation.inventory import HostInfo, HostState, Inventory, SrInfo
from vmpool.validation.pairs import ALL_PAIRS_HOSTS_MAX, PAIRS_MAX, all_pairs, describe_coverage

# Enough for both directions between eight kinds of host.
KIND_MIGRATIONS_MAX: Final = 56
ALL_CHECKS: Final = "all checks"
SHARED_ACCESS: Final = "shared access"

_AGAIN: Final = "Correct the failure or the reason in that row, and validate again."
_TWO_HOSTS: Final = "Validate again when two hosts are in service."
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
    """The hosts, and the pairs (host, SR), on which no guest has worked in the first stage.

    Attributes:
        untested: The pairs (host, SR) whose check was skipped, for example for lack of memory.
    """

    hosts: frozenset[str] = frozenset()
    attachments: frozenset[tuple[str, str]] = frozenset()
    untested: frozenset[tuple[str, str]] = frozenset()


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
        sharing: The groups of places on one SR that must read each other's writes.
        libraries: Each shared ISO library, with a group of hosts that must read each other's files.
        network_places: All hosts that can run a guest; None if no network is selected.
        ha: Each host whose HA is checked, with the hosts that read its storage heartbeat.
        gaps: The rows for the selected objects that cannot be tested.
    """

    srs: tuple[Place, ...]
    sharing: tuple[tuple[Place, ...], ...]
    libraries: tuple[tuple[SrInfo, tuple[Place, ...]], ...]
    migrations: tuple[Migration, ...]
    network_places: tuple[Place, ...] | None
    ha: tuple[tuple[HostInfo, tuple[HostInfo, ...]], ...]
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
            reason = "the host has no SR for disks with free space above its reserve"
            remedy = "Create or plug an SR on the host, or free some space."
            gaps.append(_gap(Area.HOST, host.name, Outcome.FAILED, reason, remedy))
        if shared := [_place(host, sr) for sr in srs if sr.is_shared and sr.ref in scope.srs]:
            writes.append(tuple(shared))
        gaps += _known_faults(scope, host)
    return FirstStage(hosts=tuple(hosts), writes=tuple(writes), gaps=tuple(gaps))


def plan_second_stage(inventory: Inventory, selection: Selection, faults: Faults) -> SecondStage:
    """Return the full tests of SRs, the migrations, the network checks and the HA checks."""
    scope = _Scope(inventory, selection, faults)
    gaps = list[CheckResult]()
    srs = tuple(_plan_srs(scope, gaps))
    migrations = tuple(_plan_migrations(scope, gaps)) if scope.is_complete else ()
    sharing = tuple(_plan_sharing(scope, faults, gaps))
    libraries = tuple(_plan_libraries(scope, gaps)) if scope.is_complete else ()
    ha = tuple(_plan_ha(scope, gaps)) if scope.is_complete else ()
    has_networks = scope.is_complete or bool(selection.networks)
    return SecondStage(
        srs=srs,
        sharing=sharing,
        libraries=libraries,
        migrations=migrations,
        network_places=tuple(_place(x, scope.usable_srs[x.ref][0]) for x in scope.working)
        if has_networks
        else None,
        ha=ha,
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
            # The pool would create a disk even in the SR's reserve, which is for running guests.
            for host in sr.plugged & ready if sr.has_room and not sr.type.has_isos else ():
                if (host, sr.ref) not in faults.attachments:
                    self.usable_srs[host].append(sr)
        self.working = [host for host in inventory.hosts if self.usable_srs[host.ref]]

    def _is_selected(self, sr: SrInfo) -> bool:
        if not self.is_complete:
            return sr.ref in self.selection.srs
        is_on_host = not self.selected.isdisjoint(sr.plugged | sr.unplugged)
        return not sr.type.has_isos and (is_on_host or not self.selection.hosts)


def _preference(sr: SrInfo) -> tuple[bool, ...]:
    return not sr.is_default, not sr.is_shared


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
        elif not sr.has_room:
            why = "the SR has too little free space above its reserve", "Free some space on the SR."
        else:
            why = "no selected host can run a guest on it: see the rows of its hosts", _AGAIN
        gaps.append(_gap(Area.STORAGE, sr.name, Outcome.SKIPPED, *why))


def _plan_sharing(
    scope: _Scope, faults: Faults, gaps: list[CheckResult]
) -> Iterator[tuple[Place, ...]]:
    """Yield the hosts of each shared SR in groups."""
    for sr in (x for x in scope.srs.values() if len(x.plugged) > 1):
        places = [
            _place(host, sr)
            for host in scope.working
            if sr in scope.usable_srs[host.ref] and (host.ref, sr.ref) not in faults.untested
        ]
        yield from _groups(scope, sr, places, gaps)


def _plan_libraries(
    scope: _Scope, gaps: list[CheckResult]
) -> Iterator[tuple[SrInfo, tuple[Place, ...]]]:
    """Yield the hosts of each shared ISO library in groups, with the SRs for their guests."""
    for sr in (x for x in scope.inventory.srs if x.type.has_isos and len(x.plugged) > 1):
        places = [
            _place(x, scope.usable_srs[x.ref][0]) for x in scope.working if x.ref in sr.plugged
        ]
        yield from ((sr, group) for group in _groups(scope, sr, places, gaps))


def _groups(
    scope: _Scope, sr: SrInfo, places: list[Place], gaps: list[CheckResult]
) -> list[tuple[Place, ...]]:
    """Divide the hosts of a shared SR into groups, which all begin with the same selected host."""
    places = sorted(places, key=lambda place: place.host not in scope.selected)
    if not places or places[0].host not in scope.selected:
        return []  # The rows of the SR or of its hosts have the reason.
    if len(places) == 1:
        why = "no other host can run a guest on the SR", _TWO_HOSTS
        gap = _gap(Area.STORAGE, f"{sr.name} on {places[0].host_name}", Outcome.SKIPPED, *why)
        gaps.append(replace(gap, check=SHARED_ACCESS))
    size = ALL_PAIRS_HOSTS_MAX - 1
    groups = [(places[0], *places[i : i + size]) for i in range(1, len(places), size)]
    total, *tested = (
        len(all_pairs([x.host for x in each], scope.selected)) for each in (places, *groups)
    )
    gaps += _sample_rows(Area.STORAGE, f"{SHARED_ACCESS} to {sr.name}", sum(tested), total)
    return groups


def _plan_migrations(scope: _Scope, gaps: list[CheckResult]) -> Iterator[Migration]:
    """Yield migrations between all hosts of one CPU vendor, and between each two kinds of host.

    In a large pool, one guest migrates into and one out of each selected host instead.

    Each migration has a new guest, because a guest's CPU and machine type come from the host on
    which it has booted. The way back to that host would prove less.
    """
    hosts = {host.ref: host for host in scope.working}
    possible = {
        (a, b): (hosts[a], hosts[b])
        for a, b in all_pairs([*hosts], scope.selected)
        if hosts[a].vendor == hosts[b].vendor
    }
    pairs = {(a.ref, b.ref): (a, b) for a, b in _ring_pairs(scope)}
    if len(possible) <= PAIRS_MAX:
        pairs |= possible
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
            why = "no other host can run a guest", _TWO_HOSTS
        else:
            why = "the host cannot run a guest: see its other rows", _AGAIN
        gaps.append(_gap(Area.MIGRATION, host.name, Outcome.SKIPPED, *why))
    pairs |= {(a.ref, b.ref): (a, b) for a, b in between_kinds[:KIND_MIGRATIONS_MAX]}
    tested = len(pairs.keys() & possible.keys())
    gaps += _sample_rows(Area.MIGRATION, "live migration", tested, len(possible))
    for source, destination in pairs.values():
        here, there = scope.usable_srs[source.ref], scope.usable_srs[destination.ref]
        common = next((sr for sr in here if sr in there), None)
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


def _plan_ha(
    scope: _Scope, gaps: list[CheckResult]
) -> Iterator[tuple[HostInfo, tuple[HostInfo, ...]]]:
    """Yield each selected live host with its readers, which are working hosts if possible."""
    states = (HostState.READY, HostState.DISABLED)
    live = [host for host in scope.inventory.hosts if host.state in states]
    readers: dict[str, list[HostInfo]] = {}
    for index, host in enumerate(live):
        if host.ref in scope.selected:
            others = [*live[index + 1 :], *live[:index]]
            readers[host.ref] = [x for x in others if scope.usable_srs[x.ref]] or others
    if (total := sum(map(len, readers.values()))) > PAIRS_MAX:
        readers = {ref: others[:1] for ref, others in readers.items()}
        if scope.inventory.is_ha_active:
            gaps += _sample_rows(Area.HA, "storage heartbeat", len(readers), total)
    yield from ((host, tuple(readers[host.ref])) for host in live if host.ref in readers)


def _place(host: HostInfo, sr: SrInfo) -> Place:
    return Place(
        host=host.ref, host_name=host.name, sr=sr.ref, sr_name=sr.name, host_uuid=host.uuid
    )


def _known_faults(scope: _Scope, host: HostInfo) -> Iterator[CheckResult]:
    """Yield the rows for a host's conditions, and for the SRs that it cannot use."""
    if scope.is_complete and host.impairments:
        why = "; ".join(host.impairments), "Follow docs/how-to/runbook/host-degraded.md."
        yield replace(_gap(Area.HOST, host.name, Outcome.FAILED, *why), check="health")
    # A VM with an ISO needs the PBD of its library too.
    for sr in scope.inventory.srs if scope.is_complete else scope.srs.values():
        if host.ref in sr.unplugged:
            reason = "the SR's PBD is not plugged, so the host cannot run VMs with disks there"
            remedy = "Plug it with `vmpool pbd-plug`, which shows the cause if that fails."
            yield _gap(Area.STORAGE, f"{sr.name} on {host.name}", Outcome.FAILED, reason, remedy)
        elif sr.is_shared and host.ref not in sr.plugged:
            reason = "the host has no PBD for this shared SR"
            remedy = "If the host should use the SR, run `vmpool pbd-create` and `vmpool pbd-plug`."
            yield _gap(Area.STORAGE, f"{sr.name} on {host.name}", Outcome.SKIPPED, reason, remedy)


def _sample_rows(area: Area, check: str, tested: int, total: int) -> list[CheckResult]:
    """Return the row for the pairs of hosts that a check leaves out, if there are any."""
    reason = f"the pool is large, so the check covers {describe_coverage(tested, total)}"
    remedy = "Validate one host with --host to test more of its pairs."
    gap = _gap(area, "other pairs of hosts", Outcome.SKIPPED, reason, remedy)
    return [replace(gap, check=check)] if tested < total else []


def _gap(area: Area, subject: str, outcome: Outcome, reason: str, remedy: str) -> CheckResult:
    return CheckResult(
        area=area, subject=subject, check=ALL_CHECKS, outcome=outcome, reason=reason, remedy=remedy
    )
