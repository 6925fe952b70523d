"""The timeline of a failover accounts for the whole downtime of each VM."""

from typing import Any

from pool_master.core.log import events as ev
from pool_master.core.log.clock_events import ClockStepped
from pool_master.core.log.ha_events import HostBecameUnreachable, HostResponsive, HostUnresponsive
from pool_master.core.log.live_events import VmBecameReady
from pool_master.core.recovery.timeline import FailoverTimeline, VmOutage, failover_timeline
from pool_master.core.state.savepoint import decode_pool, encode_pool
from pool_master.core.state.with_changes import with_changes
from tests.support.facts import HOST, HOST_2, a_pool, host_described, inventory
from tests.support.spec import given
from tests.unit.pool_master.core.ha.restarts import (
    ENABLED,
    NO_ROOM,
    guest,
    look,
    started_there,
    vm_ref,
)

DB, WEB = vm_ref("db"), vm_ref("web")


class Failover:
    """A pool with high availability, whose events from now on are those of the timeline."""

    def __init__(self, *facts: ev.Event, hosts: int = 3) -> None:
        self.example = given(*a_pool(hosts), ENABLED, *facts).after(1_000)
        self.before, self.known = decode_pool(encode_pool(self.example.pool)), len(self.example.log)
        self.began_us = self.example.now_us

    def lose_host(self) -> None:
        self.example.after(3).record([HostUnresponsive(host=HOST)])
        self.example.after(27).when_lost(
            HOST, "no lease for 30.0 s", silence_us=30_000_000
        ).then_apply()
        look(self.example)

    def timeline(self, **known: Any) -> FailoverTimeline:
        return failover_timeline(self.before, self.example.log[self.known :], **known)

    def outage(self, vm: str = DB, **known: Any) -> VmOutage:
        (outage,) = (x for x in self.timeline(**known).outages if x.vm == vm)
        return outage


def waits(outage: VmOutage) -> dict[str, float]:
    return {wait.cause: wait.seconds for wait in outage.waits}


def test_the_waits_of_a_vm_add_up_to_its_downtime() -> None:
    failover = Failover(*guest("db"), *guest("web", order=1, other_config={"rto-s": "40"}))
    failover.lose_host()
    started_there(failover.example.after(5), DB)
    look(failover.example)
    started_there(failover.example.after(2), WEB)
    failover.example.after(20).record([ev.VmGuestInfoReported(vm=WEB, live=True)])
    web = failover.outage(WEB)
    assert waits(web) == {
        "detection": 3,
        "fencing": 27,
        "start order": 5,
        "in progress": 2,
        "boot": 20,
    }
    assert (web.down_us, web.downtime_s, web.objective_s) == (failover.began_us, 57, 40)
    assert (web.priority, web.longest_wait, web.obstacle) == ("restart", "fencing", "")
    assert (failover.outage().downtime_s, failover.outage().responded_us) == (35, None)


def test_the_ready_port_takes_precedence_over_the_guest_agent() -> None:
    failover = Failover(*guest("db", other_config={"ready-port": "5432"}))
    failover.lose_host()
    started_there(failover.example, DB)
    failover.example.after(10).record([ev.VmGuestInfoReported(vm=DB, live=True)])
    failover.example.after(10).record([VmBecameReady(vm=DB, incarnation=2)])
    assert failover.outage().downtime_s == 50


def test_a_vm_that_stays_down_has_an_obstacle_and_no_downtime() -> None:
    failover = Failover(*guest("db"), NO_ROOM, hosts=2)
    failover.lose_host()
    assert failover.outage().downtime_s is None
    assert failover.outage().obstacle.startswith("No host can start it")


def test_vms_of_a_host_that_cannot_be_declared_dead_stay_down() -> None:
    failover = Failover(*guest("db"), *guest("web", HOST_2))
    failover.example.after(30).record(
        [
            HostBecameUnreachable(
                host=HOST, evidence="no lease for 30.0 s, and", silence_us=30_000_000
            )
        ]
    )
    assert failover.outage().down_us == failover.began_us
    assert "may still be running it" in failover.outage().obstacle
    assert failover.outage(WEB, still_down=[HOST_2]).obstacle.startswith("No leader")


def test_a_host_that_recovers_in_time_is_no_failure() -> None:
    failover = Failover(*guest("db"))
    failover.example.after(3).record([HostUnresponsive(host=HOST)])
    failover.example.after(9).record([HostResponsive(host=HOST)])
    failover.example.after(60).record([ev.VmHalted(vm=DB, reason="the guest powered itself off")])
    assert (failover.timeline().hosts, failover.timeline().outages) == ((), ())


def test_a_host_that_reboots_before_it_is_detected_causes_an_outage() -> None:
    failover = Failover(*guest("db"), with_changes(host_described(1), boot_id="first"))
    rebooted = with_changes(inventory(1), boot_id="second")
    failover.example.after(40).when_host_reports(rebooted).then_apply()
    look(failover.example)
    started_there(failover.example.after(2), DB)
    assert failover.outage().downtime_s == 2
    assert not failover.timeline().hosts[0].is_time_known
    assert failover.outage(failed_at_us={HOST: failover.began_us}).downtime_s == 42


def test_a_clock_step_does_not_change_the_downtime() -> None:
    failover = Failover(*guest("db"))
    failover.lose_host()
    failover.example.after(3_600).record([ClockStepped(by_us=3_600_000_000)])
    started_there(failover.example.after(5), DB)
    assert failover.outage().downtime_s == 35
