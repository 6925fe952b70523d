"""The order in which a run starts its VMs, and the limits of the store and of each host."""

from collections import Counter
from typing import Final

from shared.xenapi.refs import SrRef, VbdRef, VdiRef, VmRef, derive, derive_ref
from tests.support.example_client import client_of
from tests.support.facts import HOST, a_pool, vm_created
from tests.support.spec import given
from tests.support.storage import an_sr, vbd_created, vdi_created
from vmpool.backup.jobs.vm_queue import STALLED_MAX, Limits, VmQueue, source_hosts

# The first letter of a VM's name is its host.
HOSTS: Final = {f"{host}{number}": host for host in "abcde" for number in range(9)}


def start_all(queue: VmQueue, running: list[str], stalled: list[str]) -> Counter[str]:
    while vm := queue.pop(running, stalled):
        running.append(vm)
    return Counter(vm[0] for vm in running)


def test_the_vms_are_spread_over_the_hosts_within_both_limits() -> None:
    assert start_all(VmQueue(HOSTS, Limits(store=7, host=3)), [], []) == Counter("abcdeab")
    assert start_all(VmQueue(HOSTS, Limits(store=16, host=2)), [], []) == Counter("abcde" * 2)


def test_the_host_with_the_most_vms_starts_first() -> None:
    queue = VmQueue({"a1": "a", "b1": "b", "b2": "b"}, Limits(store=1, host=1))
    assert [queue.pop([], []) for _ in range(4)] == ["b1", "a1", "b2", None]


def test_a_hung_host_takes_no_place_from_the_others_and_collects_few_vms() -> None:
    queue, running = VmQueue(HOSTS, Limits(store=12, host=2)), list[str]()
    for _ in range(4):
        running = [vm for vm in running if vm[0] == "a"]
        start_all(queue, running, [*running])
    assert Counter(vm[0] for vm in running) == Counter("aaaa" + "bcde" * 2)


def test_a_hung_store_collects_few_vms() -> None:
    for limit, expected in ((1, 2), (8, 8 + STALLED_MAX)):
        queue, running = VmQueue(HOSTS, Limits(store=limit, host=9)), list[str]()
        for _ in range(5):
            start_all(queue, running, [*running])
        assert len(running) == expected


def test_a_halted_vm_counts_for_the_only_host_of_its_disks() -> None:
    example, vms = given(*a_pool(2)), [VmRef(derive_ref(x, "VM")) for x in ("local", "shared")]
    for hosts, vm in zip(([1], [1, 2]), vms, strict=True):
        sr, vdi = SrRef(derive_ref(vm, "SR")), VdiRef(derive_ref(vm, "VDI"))
        example.and_given(vm_created(vm, derive(vm, "uuid")), *an_sr(*hosts, sr=sr))
        vbd = vbd_created(VbdRef(derive_ref(vm, "VBD")), vm=vm, vdi=vdi)
        example.and_given(vdi_created(vdi, sr=sr), vbd)
    records = {str(vm): example.answer("VM.get_record", vm) for vm in vms}
    assert source_hosts(client_of(example), records) == {vms[0]: HOST, vms[1]: vms[1]}
