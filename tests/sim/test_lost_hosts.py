"""A host that has joined after the masters' images keeps its guests, and is taken back (I61)."""

from functools import partial

import pytest

from host_agent.core.control.lease import LeaseGuard
from pool_master.shell.hosts.log_marks import LOST_HOST_TIMEOUT_S
from shared.xenapi.refs import VmRef
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE
from tests.sim.rewinds import call, guests, rewinds, run, start_on, take_images
from vmpool.simulator.faults.schedule import FlakyLink, PowerCut
from vmpool.simulator.runs.stepped import SteppedWorld
from vmpool.simulator.world.candidacy import INSTALLED_TIMES
from vmpool.simulator.world.cluster import host_uuid


class World(SteppedWorld):
    """A pool that its last host joins only with `join`."""

    async def _create_pool(self, vms):
        self.cluster.lease_times, self.late = INSTALLED_TIMES, self.cluster.hosts.pop()
        self.cluster.add_lun("36lun")
        await super()._create_pool(vms)
        machines = {host.uuid: {"name": host.name} for host in self.cluster.hosts}
        await self._client.session.call("pool.set_machines", self.checks.pool.record.ref, machines)

    def join(self):
        self.cluster.hosts.append(self.late)
        run(self, partial(self.cluster.start_agent, self.late))
        call(self, "host.create", self.late.uuid, self.late.name)
        self.wait(15.0)

    def rewind(self, images):
        """Rewind the master, whose nats-server does not admit the late host until `end_faults`."""
        run(self, images.power_off, then_s=35.0)
        self.inject(FlakyLink(at=0.0, who=self.late.name, loss=1.0, duplication=0.0, delay_s_max=0))
        run(self, images.boot)

    def readmit(self):
        """Do what the machine service does when the late host has proven its membership."""
        self.end_faults()
        self.wait(3.0)
        machines = {host.uuid: {"name": host.name} for host in self.cluster.hosts}
        call(self, "pool.set_machines", self.checks.pool.record.ref, machines)


def protect(world, vm):
    world.call("VM.set_ha_restart_priority", vm, "best-effort")
    call(world, "pool.enable_ha", [], {})
    world.wait(5.0)


@pytest.mark.parametrize("away_s", [0.0, 100.0])
@pytest.mark.parametrize(("hosts", "imaged_host"), [(1, 0), (2, 0), (2, None)])
def test_a_late_host_keeps_its_guests(hosts, imaged_host, away_s):
    with World(hosts=hosts + 1, masters=1, vms=2) as world:
        images = take_images(world, imaged_host)
        world.join()
        for vm in (0, 1):
            start_on(world, vm, hosts)
        protect(world, 0)
        world.rewind(images)
        world.wait(away_s)
        world.readmit()
        world.wait(120.0)
        pool = world.checks.pool
        assert (guests(world), len(rewinds(world))) == ([(world.late.name, 1)] * 2, 1)
        assert {pool.vms[VmRef(x)].resident_on for x in world.vms} == {world.hosts[hosts]}
        assert (pool.unconfirmed_hosts, world.problems()) == ((), [])


@pytest.mark.parametrize("delay_s", [0.0, 0.7, 1.4])
def test_a_peer_that_has_a_lease_before_it_hears_of_the_late_host_gives_it_up(delay_s):
    with World(hosts=2, masters=1, vms=1) as world:
        images = take_images(world, 0)
        world.join()
        start_on(world, 0, 1)
        world.cluster.isolated_peers.append(world.late.name)
        world.rewind(images)
        first = world.cluster.hosts[0]
        while not (first.agent and first.agent.lease.guard.may_start(world.loop.time())):
            world.wait(0.1)
        world.wait(delay_s)
        world.cluster.isolated_peers.clear()
        world.wait(60.0)
        world.readmit()
        world.wait(60.0)
        assert (guests(world), world.problems()) == ([(world.late.name, 1)], [])


def test_the_pool_continues_without_a_late_host_that_stays_away():
    with World(hosts=3, masters=1, vms=1) as world:
        images = take_images(world)
        world.join()
        start_on(world, 0, 2)
        world.rewind(images)
        world.wait(LOST_HOST_TIMEOUT_S + 40.0)
        assert guests(world) == []
        world.call("VM.start", 0, False, False)
        world.wait(5.0)
        (restarted,) = guests(world)
        world.readmit()
        world.wait(60.0)
        assert (len(rewinds(world)), len(world.checks.pool.hosts)) == (1, 3)
        assert (guests(world), world.problems()) == ([restarted], [])


def test_waiting_for_a_late_host_stops_no_guest_of_another_host():
    with World(hosts=4, masters=1, vms=1) as world:
        images = take_images(world)
        world.join()
        start_on(world, 0, 0)
        protect(world, 0)
        world.rewind(images)
        world.inject(PowerCut(at=0.0, host=3))
        world.wait(LOST_HOST_TIMEOUT_S + 40.0)
        assert (guests(world), world.problems()) == ([("host1", 1)], [])


def test_a_named_peer_delays_no_lease_after_a_change_of_leader(monkeypatch):
    with SteppedWorld(hosts=2, masters=2, vms=1) as world:
        monkeypatch.setattr(LeaseGuard, "waiting_peers", lambda *_: (host_uuid(9),))
        run(world, partial(world.cluster.kill_master, world.cluster.leader), then_s=15.0)
        start_on(world, 0, 0)
        assert (guests(world), world.problems()) == ([("host1", 1)], [])


def test_an_isolated_late_host_with_guests_begins_another_verification():
    with World(hosts=3, masters=1, vms=1) as world:
        images = take_images(world)
        world.join()
        start_on(world, 0, 2)
        world.cluster.isolated_peers.append(world.late.name)
        world.rewind(images)
        world.wait(60.0)
        world.checks.is_rewind_unnoticed = True
        world.readmit()
        world.wait(60.0)
        assert (guests(world), len(rewinds(world))) == ([(world.late.name, 1)], 2)
        assert world.checks.pool.vms[VmRef(world.vms[0])].resident_on == world.hosts[2]


@pytest.mark.parametrize("away_s", [20.0, LOST_HOST_TIMEOUT_S + 60.0])
@pytest.mark.parametrize(
    "storage", [("lvmohba", {"SCSIid": "36lun"}), ("nfs", {"location": "/nfs"})]
)
def test_a_late_host_is_connected_to_shared_storage(storage, away_s):
    def result(*request):
        task = call(world, *request)
        world.wait(30.0)
        return task.result()

    with World(hosts=3, masters=1, vms=1) as world:
        sr = result(
            "SR.create", world.hosts[0], storage[1], "0", "sr", "", storage[0], "", True, {}
        )
        disk = result("VDI.create", {**NEW_DISK, "SR": sr})
        result("VBD.create", {**NEW_DRIVE, "VM": world.vms[0], "VDI": disk})
        images = take_images(world)
        world.join()
        start_on(world, 0, 2, then_s=20.0)
        world.rewind(images)
        world.wait(away_s)
        world.readmit()
        world.wait(120.0)
        assert [x.currently_attached for x in world.checks.pool.pbds.values()] == [True] * 3
        assert len(guests(world)) == (away_s < LOST_HOST_TIMEOUT_S)
        result("VM.snapshot", world.vms[0], "works")
        assert "VM_DISK_ERROR" not in str(result("message.get_all_records"))
