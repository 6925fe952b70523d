"""The plan of a validation covers what was selected, avoids broken hosts, and grows linearly."""

from collections import Counter
from dataclasses import replace
from itertools import permutations
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from shared.storage.sr_types import FILE, ISO, NFS, type_named
from shared.xenapi.validation import Area, Outcome, Selection
from vmpool.validation.inventory import HostInfo, HostState, Inventory, SrInfo
from vmpool.validation.plan import (
    KIND_MIGRATIONS_MAX,
    Faults,
    FirstStage,
    Place,
    SecondStage,
    plan_first_stage,
    plan_second_stage,
)


class Planned(NamedTuple):
    inventory: Inventory
    selection: Selection
    faults: Faults
    first: FirstStage
    second: SecondStage

    @property
    def is_complete(self) -> bool:
        return not (self.selection.srs or self.selection.networks)

    def is_selected(self, host: str) -> bool:
        return host in self.selection.hosts or not self.selection.hosts

    def can_use(self, host: HostInfo, sr: SrInfo) -> bool:
        is_ready = host.state is HostState.READY and host.ref not in self.faults.hosts
        is_plugged = host.ref in sr.plugged and (host.ref, sr.ref) not in self.faults.attachments
        return is_ready and is_plugged and sr.has_room and not sr.type.has_isos

    @property
    def working(self) -> list[HostInfo]:
        srs = self.inventory.srs
        return [x for x in self.inventory.hosts if any(self.can_use(x, sr) for sr in srs)]

    @property
    def later_places(self) -> list[Place]:
        ends = (x for each in self.second.migrations for x in (each.source, each.destination))
        sharing = (x for each in self.second.sharing for x in each)
        return [*self.second.srs, *sharing, *ends, *(self.second.network_places or ())]


def plan(inventory: Inventory, selection: Selection, faults: Faults) -> Planned:
    stages = plan_first_stage(inventory, selection), plan_second_stage(inventory, selection, faults)
    return Planned(inventory, selection, faults, *stages)


def a_host(number: int, kind: str = "a1", state: HostState = HostState.READY) -> HostInfo:
    """Return a host. The first letter of `kind` is its CPU vendor."""
    return HostInfo(ref=f"h{number}", name=f"h{number}", state=state, vendor=kind[0], kind=(kind,))


def local_sr(host: HostInfo) -> SrInfo:
    ref, plugged = f"of {host.ref}", frozenset({host.ref})
    return SrInfo(ref=ref, name=ref, type=type_named(FILE), is_shared=False, plugged=plugged)


@st.composite
def plans(draw: st.DrawFn) -> Planned:
    states = st.just(HostState.READY) | st.just(HostState.READY) | st.sampled_from(HostState)
    kinds = st.sampled_from(["a1", "a2", "a3", "b1", "b2"])
    hosts = [a_host(n, draw(kinds), draw(states)) for n in range(draw(st.integers(1, 8)))]
    refs = [host.ref for host in hosts]
    few = st.frozensets(st.sampled_from(refs), max_size=2)
    srs = [local_sr(host) for host in hosts if draw(st.booleans())]
    for name in ("s1", "s2", "s3")[: draw(st.integers(0, 3))]:
        unplugged = draw(few)
        shared = SrInfo(
            ref=name,
            name=name,
            type=type_named(draw(st.sampled_from([NFS, NFS, ISO]))),
            is_shared=True,
            plugged=frozenset(refs) - unplugged - draw(few),
            unplugged=unplugged,
            has_room=draw(st.booleans()),
        )
        srs.append(shared)
    is_narrow = draw(st.integers(0, 3)) == 0
    selection = Selection(
        hosts=tuple(draw(few)),
        srs=tuple(sr.ref for sr in srs if is_narrow and draw(st.booleans())),
        networks=("n",) if is_narrow and draw(st.booleans()) else (),
    )
    attachments = frozenset((host, "s1") for host in draw(few))
    faults = Faults(hosts=draw(few), attachments=attachments)
    return plan(Inventory(hosts=tuple(hosts), srs=tuple(srs)), selection, faults)


@given(plans())
def test_no_guest_is_planned_where_it_cannot_run_or_where_one_has_failed(planned: Planned) -> None:
    hosts = {x.ref: x for x in planned.inventory.hosts}
    srs = {x.ref: x for x in planned.inventory.srs}
    before = planned._replace(faults=Faults())
    for place in (*planned.first.hosts, *(x for each in planned.first.writes for x in each)):
        assert before.can_use(hosts[place.host], srs[place.sr])
        assert planned.is_selected(place.host)
    assert all(planned.can_use(hosts[x.host], srs[x.sr]) for x in planned.later_places)


@given(plans())
def test_each_selected_host_and_sr_is_tested_once_or_has_a_row_that_says_why_not(
    planned: Planned,
) -> None:
    gaps = [*planned.first.gaps, *planned.second.gaps]
    assert all(x.outcome is not Outcome.PASSED and x.reason and x.remedy for x in gaps)
    seen = Counter([*(x.host for x in planned.first.hosts), *(x.sr for x in planned.second.srs)])
    seen.update(x.subject for x in gaps if x.area in {Area.HOST, Area.STORAGE})
    for host in planned.inventory.hosts if planned.is_complete else ():
        assert seen[host.ref] == planned.is_selected(host.ref)
    for sr in planned.inventory.srs:
        is_near = not planned.selection.hosts or any(
            map(planned.is_selected, sr.plugged | sr.unplugged)
        )
        is_implied = planned.is_complete and is_near and not sr.type.has_isos
        assert seen[sr.ref] == (is_implied or sr.ref in planned.selection.srs)
    assert all(planned.is_selected(place.host) for place in planned.second.srs)


@given(plans())
def test_a_shared_sr_is_written_from_each_selected_host_that_has_it(planned: Planned) -> None:
    expected = [
        (host.ref, sr.ref)
        for host in planned.inventory.hosts
        for sr in planned.inventory.srs
        if planned._replace(faults=Faults()).can_use(host, sr) and planned.is_selected(host.ref)
        if sr.is_shared and (planned.is_complete or sr.ref in planned.selection.srs)
    ]
    assert sorted((x.host, x.sr) for each in planned.first.writes for x in each) == expected


@given(plans())
def test_guests_migrate_into_and_out_of_each_host_and_between_all_kinds(planned: Planned) -> None:
    hosts = {host.ref: host for host in planned.working}
    pairs = [(hosts[x.source.host], hosts[x.destination.host]) for x in planned.second.migrations]
    if not planned.is_complete:
        assert (pairs, planned.second.ha, planned.first.hosts) == ([], (), ())
        return
    assert len({(a.ref, b.ref) for a, b in pairs}) == len(pairs)
    assert all(a != b and any(map(planned.is_selected, (a.ref, b.ref))) for a, b in pairs)
    for host, other in permutations(planned.working, 2):
        if planned.is_selected(host.ref):
            # A partner of the same vendor is used if there is one.
            vendors = {host.vendor} if other.vendor == host.vendor else {"a", "b"}
            assert any(a == host and b.vendor in vendors for a, b in pairs)
            assert any(b == host and a.vendor in vendors for a, b in pairs)
            assert host.vendor != other.vendor or (
                (host, other) in pairs and (other, host) in pairs
            )
            both = {(host.kind, other.kind), (other.kind, host.kind)}
            assert host.kind == other.kind or both <= {(a.kind, b.kind) for a, b in pairs}
    unexplained = {x.ref for x in planned.inventory.hosts if planned.is_selected(x.ref)}
    unexplained -= {x.subject for x in planned.second.gaps if x.area is Area.MIGRATION}
    assert unexplained <= {host.ref for pair in pairs for host in pair}


@given(plans())
def test_a_disk_moves_only_if_the_hosts_share_no_sr_with_room(planned: Planned) -> None:
    hosts = {host.ref: host for host in planned.working}
    for each in planned.second.migrations:
        ends = hosts[each.source.host], hosts[each.destination.host]
        common = [x for x in planned.inventory.srs if all(planned.can_use(y, x) for y in ends)]
        assert each.source.sr == each.destination.sr or not common


@given(plans())
def test_a_heartbeat_is_read_by_all_other_hosts_that_work(planned: Planned) -> None:
    for host, readers in planned.second.ha:
        others = {x.ref for x in planned.working} - {host.ref}
        assert host not in readers
        assert not others or {x.ref for x in readers} == others


def test_all_pairs_of_16_hosts_are_tested_and_a_sample_of_more_is_reported() -> None:
    def second_stage(count: int, *selected: str) -> SecondStage:
        hosts = tuple(map(a_host, range(count)))
        sr = replace(local_sr(hosts[0]), is_shared=True, plugged=frozenset(x.ref for x in hosts))
        inventory = Inventory(hosts=hosts, srs=(sr,), is_ha_active=True)
        return plan_second_stage(inventory, Selection(hosts=selected), Faults())

    complete, sampled = second_stage(16), second_stage(17)
    assert len(complete.migrations) == sum(len(readers) for _, readers in complete.ha) == 240
    assert ([*map(len, complete.sharing)], complete.gaps) == ([16], ())
    assert len({x.host for each in sampled.sharing for x in each}) == 17
    assert {x.area: x.reason.partition("a sample of ")[2] for x in sampled.gaps} == {
        Area.STORAGE: "242 of the 272 ordered pairs of hosts",
        Area.MIGRATION: "17 of the 272 ordered pairs of hosts",
        Area.HA: "17 of the 272 ordered pairs of hosts",
    }
    assert second_stage(100, "h50").gaps == (), "the remedy of those rows"


def test_the_work_is_linear_for_100_hosts_with_local_srs_even_if_all_differ() -> None:
    for kinds, migrations in ((1, 100), (100, 100 + KIND_MIGRATIONS_MAX)):
        hosts = tuple(a_host(number, f"a{number % kinds}") for number in range(100))
        inventory = Inventory(hosts=hosts, srs=tuple(map(local_sr, hosts)))
        *_, first, second = plan(inventory, Selection(), Faults())
        assert (len(first.hosts), len(second.srs), len(second.migrations)) == (100, 100, migrations)
        assert all(x.source.sr != x.destination.sr for x in second.migrations)
        assert [x.outcome for x in second.gaps] == [Outcome.SKIPPED] * (1 + (kinds > 1))
