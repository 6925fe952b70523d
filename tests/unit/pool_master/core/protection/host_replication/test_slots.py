"""The limit on concurrent replicas applies to each host, and no replica waits forever."""

from collections import Counter

import pytest

from pool_master.core.protection.host_replication import controller, slots
from pool_master.core.state.protection.host_replication import CopyingReplication
from shared.xenapi.refs import NULL, SrRef, VbdRef, VdiRef, VmRef, derive, derive_ref
from tests.support.facts import a_pool, vm_created
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.protection.host_replication.steps import EVERY, go_on, step


def sr_of(host: int) -> SrRef:
    return SrRef(derive_ref(f"local {host}", "SR"))


def vm_of(number: int) -> VmRef:
    return VmRef(derive_ref(f"vm {number}", "VM"))


def replicating(*routes: tuple[int, int]) -> Example:
    """Four hosts, with one VM for each (source, destination). The pool chooses a destination of 0."""
    example = given(*a_pool(4), *(x for host in range(1, 5) for x in an_sr(host, sr=sr_of(host))))
    for number, (source, destination) in enumerate(routes):
        vm = vm_of(number)
        vdi, vbd = VdiRef(derive_ref(vm, "VDI")), VbdRef(derive_ref(vm, "VBD"))
        example.and_given(vm_created(vm, derive(vm, "VM")), vdi_created(vdi, sr=sr_of(source)))
        example.and_given(vbd_created(vbd, vm=vm, vdi=vdi))
        target = sr_of(destination) if destination else NULL
        example = example.when_called("VM.replicate", vm, NULL, target, EVERY, 0).then_apply()
    return example


def copying(example: Example) -> list[int]:
    vms = (example.pool.vms.get(vm_of(number)) for number in range(20))
    return [n for n, vm in enumerate(vms) if vm and isinstance(vm.replication, CopyingReplication)]


@pytest.mark.parametrize(
    ("routes", "started"),
    [
        pytest.param([(1, 2), (1, 3), (1, 4)], [0, 1], id="one source"),
        pytest.param([(2, 1), (3, 1), (4, 1)], [0, 1], id="one destination"),
        pytest.param([(1, 2), (2, 3), (3, 4), (4, 1)] * 3, [*range(8)], id="all hosts"),
    ],
)
def test_each_host_sends_and_receives_two_replicas(
    routes: list[tuple[int, int]], started: list[int]
) -> None:
    example = replicating(*routes)
    for _ in range(2):
        step(example)
        assert copying(example) == started
    go_on(example)
    assert not copying(example)


def test_only_the_oldest_waiting_replica_reserves_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slots, "CONCURRENT_REPLICAS_MAX", 1)
    example = replicating((1, 2), (3, 2), (4, 2), (3, 4), (4, 1))
    step(example)
    assert copying(example) == [0, 4]


def test_one_decision_advances_few_replications(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(controller, "VMS_PER_DECISION_MAX", 2)
    example = replicating((1, 2), (2, 3), (3, 4))
    step(example)
    assert copying(example) == [0, 1]
    step(example)
    assert copying(example) == [0, 1, 2]


def test_the_pool_spreads_replicas_over_equal_hosts() -> None:
    vms = replicating(*[(1, 0)] * 6).pool.vms.values()
    chosen = Counter(vm.replication.sr for vm in vms if vm.replication)
    assert chosen == {sr_of(host): 2 for host in (2, 3, 4)}
