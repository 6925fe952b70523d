"""A new host gets no lease while other hosts may rely on promises that it has not made."""

from typing import Final

import pytest

from pool_master.core.leases.authority import Predecessor
from pool_master.core.leases.first_lease import (
    decide_admission,
    lacks_steady_member,
    may_be_full_member,
)
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostAdmitted, HostBecameUnreachable, HostUnresponsive
from shared.protocol.peers import peers_digest
from tests.support.facts import HOST, HOST_2, VM, a_pool, host_joined, host_ref, host_uuid
from tests.support.spec import Example, given
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES

NEW: Final = 9


def joined(hosts: int, *facts: ev.Event) -> Example:
    return given(*a_pool(hosts), *facts, host_joined(NEW))


def may(example: Example, *, knowing: tuple[int, ...] = (), steady: tuple[int, ...] = ()) -> bool:
    newcomer = example.pool.host_of_uuid(host_uuid(NEW))
    assert newcomer is not None
    return may_be_full_member(
        example.pool,
        newcomer,
        knows_all=lambda uuid: uuid in map(host_uuid, knowing),
        is_steady=lambda uuid: uuid in map(host_uuid, steady),
    )


def test_a_newcomer_waits_until_every_host_that_lives_knows_it() -> None:
    example = joined(2)
    assert not may(example)
    assert not may(example, knowing=(1,), steady=(1,))
    assert may(example, knowing=(1, 2))


def test_the_hosts_of_a_new_pool_need_not_wait_for_each_other() -> None:
    example = given(*a_pool(0), host_joined(1), host_joined(2), host_joined(NEW))
    assert may(example)


def test_after_a_host_was_removed_a_newcomer_needs_a_steady_member() -> None:
    """The host may have been declared dead on the others' promise to start nothing.

    The new host has not made that promise.
    """
    lost = ev.HostDeclaredDead(host=HOST_2, evidence="silent")
    example = joined(2, lost, ev.HostForgotten(host=HOST_2))
    assert not may(example, knowing=(1,))
    assert may(example, knowing=(1,), steady=(1,))


def test_a_lost_host_that_was_alone_keeps_newcomers_out_until_it_is_back_or_forgotten() -> None:
    """None of its peers has a lease, so it may run its guests indefinitely.

    A new host would start them a second time.
    """
    example = joined(1, ev.HostDeclaredDead(host=HOST, evidence="silent"))
    assert not may(example)
    assert may(example.and_given(ev.HostForgotten(host=HOST)))


@pytest.mark.parametrize("witness", [(), (2,)])
def test_a_lost_host_is_no_hindrance_once_a_peer_that_it_knows_holds_leases(
    witness: tuple[int, ...],
) -> None:
    example = joined(2, ev.HostDeclaredDead(host=HOST, evidence="silent"))
    assert may(example, knowing=(2,), steady=witness) == bool(witness)


def test_a_lost_host_is_no_evidence_that_another_has_stopped_its_guests() -> None:
    lost = [ev.HostDeclaredDead(host=host, evidence="silent") for host in (HOST, HOST_2)]
    assert not may(joined(2, *lost))


def test_a_host_that_has_lived_is_no_newcomer() -> None:
    example = joined(2, ev.HostDeclaredDead(host=HOST, evidence="silent"))
    host = example.pool.hosts[HOST]
    no_evidence = {"knows_all": lambda _uuid: False, "is_steady": lambda _uuid: False}
    assert may_be_full_member(example.pool, host, **no_evidence)


def test_a_host_is_steady_after_holding_leases_as_long_as_a_host_takes_to_die() -> None:
    leases = LeaseTable(COMPRESSED_TIMES, since=0.0, predecessor=Predecessor(0.0))
    for second in range(100, 110):
        leases.grant("h", second)
        assert not leases.is_steady("h", second)
    leases.grant("h", 110)
    assert leases.is_steady("h", 110)
    assert not leases.is_steady("h", 117)
    leases.grant("h", 120)
    assert not leases.is_steady("h", 121)


def test_peers_are_the_same_in_any_order() -> None:
    assert peers_digest(["a", "b"]) == peers_digest(["b", "a"]) != peers_digest(["ab"])


def test_provisional_members_become_full_members_when_all_older_hosts_are_removed() -> None:
    provisional = [HostAdmitted(host=host_ref(n), is_provisional=True) for n in (2, NEW)]
    example = joined(2, ev.HostDeclaredDead(host=HOST, evidence="")).and_given(*provisional)
    assert not may(example, knowing=(2,), steady=(2,))
    assert may(example.and_given(ev.HostForgotten(host=HOST)))


PROVISIONAL: Final = HostAdmitted(host=host_ref(NEW), is_provisional=True)
SILENT: Final = HostUnresponsive(host=HOST_2)


@pytest.mark.parametrize(
    ("facts", "knowing", "is_provisional"),
    [
        ([], (1, 2), None),
        ([], (1,), None),
        ([SILENT], (1,), True),
        ([HostBecameUnreachable(host=HOST_2, evidence="")], (1,), True),
        ([ev.HostDeclaredDead(host=HOST_2, evidence="", survivors=(VM,))], (1,), None),
        ([SILENT, HostUnresponsive(host=HOST)], (), None),
        ([SILENT, HostAdmitted(host=HOST, is_provisional=True)], (1,), None),
        ([SILENT, PROVISIONAL], (1,), None),
        ([SILENT, PROVISIONAL], (1, 2), False),
    ],
)
def test_a_newcomer_is_provisional_while_only_unresponsive_hosts_do_not_know_it(
    facts: list[ev.Event], knowing: tuple[int, ...], is_provisional: bool | None
) -> None:
    def admit(number: int) -> list[HostAdmitted]:
        return decide_admission(
            joined(2).and_given(*facts).pool,
            host_ref(number),
            knows_all=lambda uuid: uuid in map(host_uuid, knowing),
            is_steady=lambda _uuid: False,
        )

    assert [(x.host, x.is_provisional) for x in admit(NEW) + admit(NEW + 1)] == (
        [] if is_provisional is None else [(host_ref(NEW), is_provisional)]
    )


@pytest.mark.parametrize(
    ("suspect", "steady", "is_lacking"),
    [(2, (), True), (2, (2, NEW), True), (2, (1,), False), (NEW, (), False)],
)
def test_beside_a_provisional_member_a_timeout_needs_another_steady_full_member(
    suspect: int, steady: tuple[int, ...], is_lacking: bool
) -> None:
    for facts, expected in (((), False), ((PROVISIONAL,), is_lacking)):
        pool, uuids = joined(2).and_given(*facts).pool, [host_uuid(x) for x in steady]
        assert (
            lacks_steady_member(pool, pool.hosts[host_ref(suspect)], uuids.__contains__) is expected
        )
