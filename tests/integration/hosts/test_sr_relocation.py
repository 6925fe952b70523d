"""The production master and agents relocate each type of SR, on virtual time."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.property.whole_pool import WholePool
from vmpool.simulator.checks.ceph import CephChecks
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.clients.client import NEW_VM, Refused
from vmpool.simulator.clients.san_setup import LUN_ID
from vmpool.simulator.memory.san import PORTALS, TARGET_NAME
from vmpool.simulator.world.cluster import Cluster

LUN = {"SCSIid": LUN_ID, "targetIQN": TARGET_NAME}


class SanPool(WholePool):
    """A pool that can also have SRs on a LUN and in Ceph."""

    def new_cluster(self, seed: int) -> Cluster:
        cluster = super().new_cluster(seed)
        cluster.add_lun(LUN_ID)
        cluster.ceph.is_used = True
        CephChecks(cluster, Checks(cluster))  # It also opens the guests' images.
        return cluster

    def new_vm(self, sr: str) -> str:
        vm: str = self.call("VM.create", {**NEW_VM, "suspend_SR": self.sr})
        disk = self.call("VDI.create", {**NEW_DISK, "SR": sr})
        self.call("VBD.create", {**NEW_DRIVE, "VM": vm, "VDI": disk})
        return vm

    def move_files(self) -> None:
        files = self.cluster.storage
        for key in [key for key in files if key.startswith("/disks|")]:
            files[key.replace("/disks", "/new")] = files.pop(key)

    def assert_plugged(self, sr: str, config: dict[str, str]) -> None:
        self.wait(30)
        pbds = [x for x in self.records("PBD").values() if x["SR"] == sr]
        assert [(x["device_config"], x["currently_attached"]) for x in pbds] == [(config, True)] * 2


@pytest.fixture
def pool() -> Iterator[SanPool]:
    with closing(SanPool()) as made:
        yield made
        assert not made.cluster.internal_errors


@pytest.mark.parametrize(
    ("kind", "old", "change"),
    [
        ("lvmoiscsi", {**LUN, "target": PORTALS[0]}, {"target": PORTALS[1]}),
        ("rbd", {"hosts": "192.0.2.200", "pool": "guests"}, {"hosts": "192.0.2.201"}),
    ],
)
def test_a_suspended_vm_resumes_at_the_new_address(
    pool: SanPool, kind: str, old: dict[str, str], change: dict[str, str]
) -> None:
    sr = pool.call("SR.create", pool.call("host.get_all")[0], old, "0", "", "", kind, "", True, {})
    vm = pool.new_vm(sr)
    pool.call("VM.start", vm, False, False)
    pool.call("VM.snapshot", vm, "monday", [])
    pool.call("VM.suspend", vm)
    pool.call("SR.relocate", sr, old | change)
    pool.assert_plugged(sr, old | change)
    pool.call("VM.resume", vm, False, False)


def test_a_location_without_the_marker_leaves_the_sr_usable(pool: SanPool) -> None:
    with pytest.raises(Refused, match="SR_BACKEND_FAILURE"):
        pool.call("SR.relocate", pool.sr, {"location": "/typo"})
    pool.assert_plugged(pool.sr, {"location": "/disks"})


def test_a_scan_that_waits_for_the_old_server_does_not_block_the_call(pool: SanPool) -> None:
    pool.wait(5)
    for host in pool.cluster.hosts:
        host.storage_stall.begin()
    scan = pool.call("Async.SR.scan", pool.sr)
    pool.wait(1)
    for host in pool.cluster.hosts:
        host.storage_stall._ends.clear()  # Only the scan stays blocked.
    assert pool.record("task", scan)["status"] == "pending"
    pool.move_files()
    pool.call("SR.relocate", pool.sr, {"location": "/new"})
    pool.assert_plugged(pool.sr, {"location": "/new"})


def test_the_next_leader_completes_the_operation(pool: SanPool) -> None:
    vm, cluster = pool.new_vm(pool.sr), pool.cluster
    pool.wait(5)
    pool.move_files()
    end_stall = cluster.hosts[1].storage_stall.begin()
    task = pool.call("Async.SR.relocate", pool.sr, {"location": "/new"})
    pool.wait(1)
    assert pool.record("task", task)["status"] == "pending"

    async def restart() -> None:
        cluster.kill_master(cluster.masters[0])
        end_stall()
        cluster.start_master(cluster.masters[0])

    pool.run(restart())
    pool.wait(30)
    assert pool.call("task.get_status", task) == "success"
    pool.call("VM.start", vm, False, False)
