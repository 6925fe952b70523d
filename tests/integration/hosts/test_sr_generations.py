"""The production master and agents keep the generations of SRs, on virtual time (I62)."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from pool_master.core.log.generation_events import SrGenerationsAdvanced
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.property.whole_pool import WholePool
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.clients.client import NEW_VM, Refused
from vmpool.simulator.world.cluster import Cluster


class CopiedPool(WholePool):
    """A pool with a VM on its shared SR, which can be copied and replaced."""

    def __init__(self) -> None:
        super().__init__()
        self.vm = self.new_vm(self.sr)
        # The last hypervisor that was opened gets the events, which must be that of the agent.
        self.kill_agents()
        self.start_agents()

    def new_cluster(self, seed: int) -> Cluster:
        cluster = super().new_cluster(seed)
        self.events: list[Any] = []
        Checks(cluster).listeners.append(lambda recorded: self.events.append(recorded.event))
        return cluster

    def new_vm(self, sr: str) -> str:
        vm: str = self.call("VM.create", NEW_VM)
        disk = self.call("VDI.create", {**NEW_DISK, "SR": sr})
        self.call("VBD.create", {**NEW_DRIVE, "VM": vm, "VDI": disk})
        return vm

    def kill_agents(self) -> None:
        for host in self.cluster.hosts:
            assert host.process is not None
            host.process.kill()

    def start_agents(self) -> None:
        for host in self.cluster.hosts:
            self.cluster.start_agent(host)
        self.wait(3)

    def start(self) -> None:
        self.call("VM.start", self.vm, False, False)

    def copy(self) -> dict[str, bytes]:
        return dict(self.cluster.storage)

    def put(self, copy: dict[str, bytes]) -> None:
        self.cluster.storage.clear()
        self.cluster.storage.update(copy)

    def alerts(self) -> list[str]:
        return [x["name"] for x in self.records("message").values()]

    def power_off(self) -> None:
        """Let the guest power off, and return as soon as clients can see that."""
        vm = self.record("VM", self.vm)

        async def act() -> None:
            self.cluster.fabric.guest_power_off(vm["uuid"])
            await asyncio.sleep(0)

        self.run(act())
        while self.record("VM", self.vm)["power_state"] != "Halted":
            self.wait(0.001)


@pytest.fixture
def pool() -> Iterator[CopiedPool]:
    with closing(CopiedPool()) as made:
        yield made
        assert not made.cluster.internal_errors


@pytest.mark.parametrize("is_by_guest", [False, True])
def test_a_copy_from_before_a_stop_is_blocked_and_one_from_after_it_is_not(
    pool: CopiedPool, *, is_by_guest: bool
) -> None:
    pool.start()
    pool.wait(1)
    before = pool.copy()
    if is_by_guest:
        pool.power_off()
    else:
        pool.call("VM.hard_shutdown", pool.vm)
    after = pool.copy()
    pool.wait(5)
    pool.put(before)
    with pytest.raises(Refused, match="SR_ROLLED_BACK"):
        pool.start()
    pool.put(after)
    pool.call("SR.scan", pool.sr)
    pool.start()


def test_a_guest_that_has_stopped_without_an_agent_advances_its_sr(pool: CopiedPool) -> None:
    pool.start()
    pool.wait(1)
    before, uuid = pool.copy(), pool.record("VM", pool.vm)["uuid"]
    pool.kill_agents()
    pool.cluster.fabric.guest_power_off(uuid)
    pool.start_agents()
    pool.put(before)
    with pytest.raises(Refused, match="SR_ROLLED_BACK"):
        pool.start()


@pytest.mark.nightly
def test_a_copy_that_lacks_six_minutes_is_noticed_and_its_guest_keeps_running(
    pool: CopiedPool,
) -> None:
    pool.start()
    pool.wait(1)
    copy = pool.copy()
    pool.wait(360)
    pool.put(copy)
    pool.wait(31)
    assert "SR_OLDER_COPY" in pool.alerts()
    with pytest.raises(Refused, match="SR_ROLLED_BACK"):
        pool.call("VM.hard_reboot", pool.vm)
    assert pool.record("VM", pool.vm)["power_state"] == "Running"


def test_a_stalled_sr_neither_holds_up_a_stop_nor_raises_an_alarm(pool: CopiedPool) -> None:
    pool.start()
    pool.wait(1)
    ends, began_at = [x.storage_stall.begin() for x in pool.cluster.hosts], pool.loop.time()
    pool.call("VM.hard_shutdown", pool.vm)
    assert pool.loop.time() - began_at < 6
    for end in ends:
        end()
    pool.start()
    assert "SR_OLDER_COPY" not in pool.alerts()


def test_one_event_per_period_records_the_local_srs_of_all_hosts(pool: CopiedPool) -> None:
    for host in pool.call("host.get_all"):
        where = {"location": "/local"}
        sr = pool.call("SR.create", host, where, "0", "local", "", "file", "", False, {})
        pool.call("VM.start", pool.new_vm(sr), False, False)
    pool.wait(1)
    pool.events.clear()
    pool.wait(360)
    advances = [x for x in pool.events if isinstance(x, SrGenerationsAdvanced)]
    assert [len(x.generations) for x in advances] == [2]


def test_a_copy_from_before_the_unplug_of_a_disk_is_blocked(pool: CopiedPool) -> None:
    (vbd,) = pool.record("VM", pool.vm)["VBDs"]
    pool.start()
    pool.wait(1)
    before = pool.copy()
    pool.call("VBD.unplug", vbd)
    pool.put(before)
    with pytest.raises(Refused, match="SR_ROLLED_BACK"):
        pool.call("VBD.plug", vbd)
