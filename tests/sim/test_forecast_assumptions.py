"""A forecast takes each fact from the pool's state, or assumes the worse case and says so."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import (
    FenceDeviceVerified,
    HaPaused,
    HostUnresponsive,
    HostWatchdogChanged,
)
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.forecast.assumptions import Topic
from shared.forecast.results import ForecastRequest, VmForecast
from shared.protocol.codec import datetime_from_us
from shared.settings.ha_timeout import PLANNED_RESTART_S
from shared.xenapi.enums import MessageClass
from tests.sim.installed_pool import installed
from tests.support.forecast_pools import VmPlan, incident_of, pool_events
from vmpool.simulator.forecast.run import make_forecast
from vmpool.simulator.runs.incident import Incident, IncidentError
from vmpool.simulator.runs.incident_world import WARM_UP_S
from vmpool.simulator.scenarios.downtimes import NO_QUORUM, NO_STORAGE

HOW_TO: Final = Path(__file__).parents[2] / "docs/how-to/test-failover.md"
TIMEOUT_S: Final = 10
DB: Final[VmPlan] = ("db", "c", {})


def events_of(vms: Sequence[VmPlan] = (DB,)) -> list[ev.Event]:
    return list(pool_events(("a", "b", "c"), vms, timeout_s=TIMEOUT_S))


POOL: Final = incident_of(events_of())
HOST: Final = POOL.hosts[2].ref
FENCE_DEVICE: Final = FenceDeviceVerified(host=HOST, fingerprint="bmc")


def forecast(incident: Incident, case: str = "c") -> tuple[dict[str, VmForecast], set[Topic]]:
    result = make_forecast(incident, ForecastRequest(log="", case=case))
    assert not result.cases[0].defects
    return {vm.name: vm for vm in result.cases[0].vms}, {x.topic for x in result.assumed}


def key_set(object_class: str, ref: str, key: str, value: str) -> ev.Event:
    return ev.MapKeySet(
        object_class=object_class, ref=ref, field="other_config", key=key, value=value
    )


def with_dependency(needed: VmPlan) -> Incident:
    """Return a pool in which "db" needs this VM."""
    events = events_of((DB, needed))
    uuid = incident_of(events).vm(needed[0]).uuid
    return incident_of([*events, key_set("VM", POOL.vm("db").ref, "needs", uuid)])


def test_the_how_to_lists_every_assumption() -> None:
    assert [topic for topic in Topic if f"`{topic}`" not in HOW_TO.read_text()] == []


@pytest.mark.parametrize("fact", [HostUnresponsive(host=HOST), ev.HostFencingRequested(host=HOST)])
def test_a_failing_host_is_not_simulated_as_live(fact: ev.Event) -> None:
    with pytest.raises(IncidentError, match="being fenced: 'c'"):
        forecast(incident_of([*events_of(), fact]), "a")


def test_the_fence_device_of_a_failed_machine_does_not_respond() -> None:
    vms, topics = forecast(incident_of([*events_of(), FENCE_DEVICE]))
    assert (vms["db"].restart_s or 0) > TIMEOUT_S
    assert Topic.FENCE_DEVICES in topics


@pytest.mark.nightly
def test_a_fence_device_does_not_replace_a_watchdog() -> None:
    unwatched = HostWatchdogChanged(host=HOST, has_watchdog=False)
    assert forecast(incident_of([*events_of(), FENCE_DEVICE, unwatched]))[0]["db"].stays_down


@pytest.mark.nightly
def test_a_degraded_master_does_not_count_for_the_quorum() -> None:
    alert = new_alert_event(
        "test",
        catalog.MASTER_DEGRADED,
        "",
        cls=MessageClass.POOL,
        obj_uuid=POOL.pool.record.uuid,
        about="b",
    )
    incident = incident_of([*events_of(), alert])
    vms, topics = forecast(incident)
    assert (vms["db"].stays_down, vms["db"].reason) == (True, NO_QUORUM)
    assert Topic.DEGRADED_MASTERS in topics
    assert forecast(incident, "b")[0] == {}
    assert forecast(incident, "power-failure")[0]["db"].restarted_on


def test_a_vm_restarts_when_its_wait_for_a_dependency_expires() -> None:
    unprotected = {"ha_restart_priority": "", "other_config": {"ready-wait-s": "20"}}
    vms, _ = forecast(with_dependency(("nas", "c", unprotected)))
    assert vms["nas"].stays_down
    assert {x.cause: x.seconds for x in vms["db"].waits}["needs"] == pytest.approx(20, abs=2)


@pytest.mark.nightly
def test_a_port_that_has_never_opened_stays_closed() -> None:
    settings = {"ready-port": "22", "ready-wait-s": "60"}
    vms, topics = forecast(with_dependency(("nas", "c", {"other_config": settings})))
    assert (vms["db"].restart_s or 0) > (vms["nas"].restart_s or 0) + 59
    assert Topic.READY_PORT in topics


@pytest.mark.parametrize("held_s", [pytest.param(200, marks=pytest.mark.nightly), 7_200])
def test_a_vm_whose_restart_is_held_does_not_stay_down(held_s: int) -> None:
    incident = incident_of(events_of())
    until = datetime_from_us(incident.pool.time_us + held_s * 1_000_000)
    incident.pool.put(with_changes(incident.pool.record, ha_restarts_held_until=until))
    db = forecast(incident)[0]["db"]
    assert not db.stays_down
    if held_s > 1_800:
        assert (db.is_delayed, db.is_at_risk) == (True, True)
    else:
        assert db.restart_s == pytest.approx(held_s - WARM_UP_S, abs=10)


@pytest.mark.nightly
def test_the_end_of_a_pause_does_not_restart_the_vms_of_a_host_that_failed_during_it() -> None:
    paused = HaPaused(pool=POOL.pool.record.ref, until_us=POOL.pool.time_us + 50_000_000)
    assert forecast(incident_of([*events_of(), paused]))[0]["db"].stays_down


@pytest.mark.nightly
def test_a_vm_restarts_after_the_longer_grace_period_of_an_update() -> None:
    until = str(POOL.pool.time_us // 1_000_000 + 3_600)
    updating = key_set("pool", POOL.pool.record.ref, "restarts-until", until)
    vms, _ = forecast(incident_of([*events_of(), updating]))
    assert (vms["db"].restart_s or 0) > PLANNED_RESTART_S


def test_an_unmeasured_boot_takes_as_long_as_the_slowest_measured_one() -> None:
    incident = incident_of(events_of((DB, ("slow", "a", {}))))
    incident.pool.put(with_changes(incident.vm("slow"), agent_boot_s=95.0))
    assert incident.boot_time(incident.vm("db")) == (95.0, True)
    assert any("boot in 95 s" in text for text in incident.assumptions)


def test_guests_that_boot_together_share_the_cpus_of_their_host() -> None:
    cpus = POOL.pool.host_metrics[POOL.hosts[0].metrics].cpu_count
    wide = {"VCPUs_max": cpus, "VCPUs_at_startup": cpus}
    vms, _ = forecast(incident_of(events_of([(name, "c", wide) for name in "xyz"])))
    hosts = [vm.restarted_on for vm in vms.values()]
    assert len(hosts) == 3
    for vm in vms.values():
        boot_s = (vm.downtime_s or 0) - (vm.restart_s or 0)
        assert boot_s == pytest.approx(30 * hosts.count(vm.restarted_on))


@pytest.mark.nightly
def test_all_vms_of_an_sr_fail_with_the_machine_that_serves_it() -> None:
    incident = installed()
    pool = incident.pool
    (sr,) = (sr for sr in pool.srs.values() if sr.type == "file")
    pool.put(with_changes(sr, type="nfs"))
    for pbd in [pbd for pbd in pool.pbds.values() if sr.ref == pbd.SR]:
        share = {"server": "n3.example.org", "serverpath": "/storage"}
        pool.put(with_changes(pbd, device_config=share))
    vms, topics = forecast(incident, "n3")
    assert [(vm.stays_down, vm.reason) for vm in vms.values()] == [(True, NO_STORAGE)] * 3
    assert Topic.STORAGE_ON_MACHINE in topics


@pytest.mark.nightly
def test_a_switch_outage_cuts_off_the_storage_and_the_fence_devices() -> None:
    devices = [FenceDeviceVerified(host=x.ref, fingerprint="bmc") for x in installed().hosts]
    vms, topics = forecast(installed(*devices), "switch-outage")
    assert [(vm.downtime_s or 0) >= 120 for vm in vms.values()] == [True] * 3
    assert Topic.SWITCH_OUTAGE in topics


def test_masters_on_separate_machines_do_not_fail_with_a_host() -> None:
    events = list(pool_events(("c", "b"), [DB], timeout_s=TIMEOUT_S))
    elected = ev.MasterElected(term=1, master="m1", address="192.0.2.1", url="https://192.0.2.1")
    incident = incident_of([*events, elected])
    for number, host in enumerate([*incident.pool.hosts.values()], 10):
        incident.pool.put(with_changes(host, address=f"192.0.2.{number}"))
    assert [x.is_master for x in incident.machines] == [False, False, True, True, True]
    vms, topics = forecast(incident)
    assert (vms["db"].restarted_on, Topic.MASTERS in topics) == ("b", True)
