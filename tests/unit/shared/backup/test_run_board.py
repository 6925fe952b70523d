"""Which worker of a run gets which VM, within the limits of the store and of each host."""

from collections import Counter
from typing import Any, Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shared.backup.run_board import (
    ASSISTANT_TIMEOUT_S,
    EXIT_POSTPONED,
    JOIN_TIMEOUT_S,
    Orders,
    RunBoard,
    RunPlan,
    VmReport,
    WorkerReport,
)
from shared.backup.vm_queue import STALLED_MAX, Limits

# The first letter of a VM's name is its host.
HOSTS: Final = {f"{host}{number}": host for host in "abcde" for number in range(9)}
LEADER, SECOND, THIRD = WORKERS = ("leader", "second", "third")


class Run:
    """A board, and the VMs that each worker believes to have."""

    def __init__(self, store: int = 6, host: int = 2, **plan: Any) -> None:
        self.board, self.now, self.limits = RunBoard(), 0.0, Limits(store, host)
        self.vms: dict[str, dict[str, VmReport]] = {worker: {} for worker in WORKERS}
        self.report(LEADER, plan=RunPlan(**{"hosts": HOSTS, **plan}))

    def report(self, worker: str, store: str = "store", plan: RunPlan | None = None) -> Orders:
        limits, states = self.limits if worker == LEADER else None, self.vms[worker]
        report = WorkerReport(worker=worker, vms=states, store=store, plan=plan, limits=limits)
        orders = self.board.exchange(report, self.now)
        self.vms[worker] = {vm: states.get(vm, VmReport()) for vm in orders.vms}
        return orders

    def end(self, worker: str, code: int = 0) -> Orders:
        self.vms[worker] = dict.fromkeys(self.vms[worker], VmReport(exit_code=code))
        return self.report(worker)

    def stall(self) -> None:
        self.vms[LEADER] = dict.fromkeys(self.vms[LEADER], VmReport(is_stalled=True))

    def loads(self) -> list[int]:
        for worker in WORKERS * 3:
            self.report(worker)
        return [len(vms) for vms in self.vms.values()]

    def hosts(self) -> Counter[str]:
        return Counter(vm[0] for vm in self.vms[LEADER])


def test_the_vms_are_spread_over_the_hosts_within_both_limits() -> None:
    assert Run(7, 3).hosts() == Counter("abcdeab")
    assert Run(16, 2).hosts() == Counter("abcde" * 2)


def test_the_host_with_the_most_vms_starts_first() -> None:
    run = Run(1, 1, hosts={"a1": "a", "b1": "b", "b2": "b"})
    assert [[*run.vms[LEADER]], *([*run.end(LEADER).vms] for _ in "ab")] == [["b1"], ["a1"], ["b2"]]


def test_a_hung_host_takes_no_place_from_the_others_and_collects_few_vms() -> None:
    run = Run(12, 2)
    for _ in range(3):
        run.stall()
        run.vms[LEADER] |= {vm: VmReport(exit_code=0) for vm in run.vms[LEADER] if vm[0] != "a"}
        run.report(LEADER)
    assert run.hosts() == Counter("aaaa" + "bcde" * 2)


def test_a_hung_store_collects_few_vms() -> None:
    for limit, expected in ((1, 2), (8, 8 + STALLED_MAX)):
        run = Run(limit, 9)
        for _ in range(5):
            run.stall()
            run.report(LEADER)
        assert len(run.vms[LEADER]) == expected


def test_the_masters_get_equal_shares_of_the_first_vms_and_of_later_ones() -> None:
    run = Run(masters=3)
    assert len(run.vms[LEADER]) == 2
    assert run.loads() == [2, 2, 2]
    run.now += JOIN_TIMEOUT_S
    run.loads()
    run.limits = Limits(store=9, host=2)
    assert run.loads() == [3, 3, 3]


def test_no_master_exceeds_its_own_limit() -> None:
    run = Run(1, masters=3)
    run.now, run.limits = JOIN_TIMEOUT_S, Limits(store=8, host=2, machine=2)
    assert run.loads() == [2, 2, 2]


@pytest.mark.parametrize(("machine", "each"), [(0, 4), (2, 2)])
def test_a_master_whose_transfers_hang_takes_no_place_from_the_others(
    machine: int, each: int
) -> None:
    run = Run(1, masters=3)
    run.now = JOIN_TIMEOUT_S
    run.loads()
    run.limits = Limits(store=8, host=9, machine=machine)
    for _ in range(3):
        run.loads()
        run.stall()
        for worker in (SECOND, THIRD):
            run.report(LEADER)
            run.end(worker)
    assert run.loads()[1:] == [each, each]


def test_the_coordinator_takes_all_places_if_no_master_with_its_store_joins() -> None:
    run = Run(masters=3)
    assert not run.report(SECOND, store="another").vms
    assert run.report(THIRD, store="").exit_codes == {}
    run.now += JOIN_TIMEOUT_S
    assert len(run.report(LEADER).vms) == 6


def test_a_tiebreaker_copies_only_what_no_other_master_takes() -> None:
    run = Run(masters=3, is_tiebreaker=True)
    assert run.loads()[0] == 0
    run.now += ASSISTANT_TIMEOUT_S + 1
    assert len(run.report(LEADER).vms) == 6


def test_a_local_vm_stays_with_the_coordinator() -> None:
    run = Run(masters=3, local=frozenset(HOSTS))
    assert run.loads() == [6, 0, 0]
    assert not run.board.needs_assistants
    assert not run.board.claim(SECOND, "e8", run.now)


def test_a_silent_assistant_loses_only_its_running_vms_and_does_not_get_them_back() -> None:
    run = Run(4, hosts=dict(zip("abcd", "abcd", strict=True)), masters=2)
    done, lost = run.report(SECOND).vms
    run.vms[SECOND][done] = VmReport(exit_code=0)
    run.report(SECOND)
    run.now += ASSISTANT_TIMEOUT_S
    assert not run.end(LEADER).vms
    run.now += 1
    assert run.report(LEADER).vms == (lost,)
    assert not run.board.claim(SECOND, lost, run.now)
    assert not run.report(SECOND).vms
    assert run.end(LEADER).exit_codes == dict.fromkeys("abcd", 0)
    assert not run.board.claim(SECOND, lost, run.now)


def test_a_failure_on_an_assistant_is_postponed_and_repeated_by_the_next_plan() -> None:
    run = Run(hosts={"a": "a", "b": "b"}, masters=2)
    run.report(SECOND)
    run.end(SECOND, 1)
    assert run.end(LEADER, 4).exit_codes == {"a": 4, "b": EXIT_POSTPONED}
    assert run.report(LEADER, plan=RunPlan(hosts={"b": "b"}, local=frozenset("b"))).vms == ("b",)


def test_assistants_keep_their_vms_through_a_change_of_leader() -> None:
    run = Run(hosts=dict(zip("abc", "abc", strict=True)), masters=3)
    assert run.loads() == [1, 1, 1]
    run.board, run.vms[LEADER] = RunBoard(), {}
    assert run.report(SECOND).vms == ("b",)
    run.end(THIRD)
    assert run.report(LEADER, plan=RunPlan(hosts=dict(zip("abc", "abc", strict=True)))).vms == (
        "a",
    )
    assert not run.end(LEADER).vms
    assert not run.board.needs_assistants


@given(
    st.lists(st.tuples(st.sampled_from(WORKERS), st.sampled_from((0, 0, 1, 2, 45))), max_size=40)
)
def test_no_vm_has_two_claims_and_each_is_backed_up_once(steps: list[tuple[str, int]]) -> None:
    run, done = Run(masters=3), Counter[str]()

    def finish(worker: str) -> Orders:
        done.update(vm for vm in run.vms[worker] if run.board.claim(worker, vm, run.now))
        return run.end(worker)

    for worker, delay_s in steps:
        run.now += delay_s
        run.report(worker) if delay_s else finish(worker)
        claims = [vm for x in WORKERS for vm in run.vms[x] if run.board.claim(x, vm, run.now)]
        assert len(claims) == len({*claims})
    run.now += ASSISTANT_TIMEOUT_S + 1
    codes = [finish(LEADER).exit_codes for _ in HOSTS][-1]
    assert codes == dict.fromkeys(HOSTS, 0)
    assert done == Counter([*HOSTS])
