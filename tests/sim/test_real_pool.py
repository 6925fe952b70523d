"""A simulation of an installed pool has that pool's machines, networks, storage and times."""

import contextvars
import os
import random
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, cast

import pytest

from pool_master.core.cross_pool.migrate_send import MASTERS, TICKET
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import FenceDeviceVerified, HostWatchdogChanged
from pool_master.core.log.live_events import VmBecameReady
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.hosts.fencing import FenceAgent
from pool_master.shell.leader.channels import Mail
from shared.protocol.sr_generations import GENERATIONS_CAPABILITY
from shared.protocol.vtpm import DISKLESS_VTPM_COPY, INCOMING_VTPM
from shared.xenapi.virtual_hardware import BOOT_FLAGS
from tests.sim.installed_pool import extended, installed, write_export
from tests.support.facts import vm_created
from vmpool.simulator.clients import replication_client
from vmpool.simulator.clients.client import Session
from vmpool.simulator.faults.schedule import CableCut, MasterCrash, SwitchOutage
from vmpool.simulator.runs import incident_world, simulation
from vmpool.simulator.runs.incident import Incident, IncidentError, load_incident
from vmpool.simulator.runs.incident_run import run_seed
from vmpool.simulator.runs.stepped import SteppedWorld
from vmpool.simulator.runs.topology import ASSUMED_BOOT_TIME_S, BootTime
from vmpool.simulator.world.config import SimulationConfig
from vmpool.simulator.world.isolation import IsolationError
from vmpool.simulator.world.virtual_time import OWNER, Owner

POOL: Final = installed()
HOSTS: Final = {host.name_label: host for host in POOL.hosts}
WAIT_S_MAX: Final = 150


def key_set(object_class: str, ref: str, key: str, value: str) -> ev.Event:
    return ev.MapKeySet(
        object_class=object_class, ref=ref, field="other_config", key=key, value=value
    )


def lock_time(seconds: int) -> ev.Event:
    (sr,) = (sr for sr in POOL.pool.srs.values() if sr.type == "file")
    return key_set("SR", sr.ref, "lock-release-s", str(seconds))


def nats_servers(**counts: int) -> ev.Event:
    machines = {
        HOSTS[name].uuid if name in HOSTS else name: {"name": name, "nats_servers": str(count)}
        for name, count in counts.items()
    }
    ref = POOL.pool.record.ref
    return ev.FieldSet(object_class="pool", ref=ref, field="machines", value=machines)


def downtime_s(incident: Incident, *machines: str) -> int | None:
    """Cut the power of machines, and return when all protected VMs run again, or None if never."""
    with SteppedWorld(log=incident) as world:
        for machine in machines:
            world.cut_power(machine)
        for second in range(WAIT_S_MAX):
            if not world.protected_vms_down():
                return second
            world.wait(1)
            assert world.problems() == []
    return None


def test_the_leaders_machine_fails_as_a_whole_and_its_vm_is_restarted() -> None:
    with SteppedWorld(log=POOL) as world:
        machine = world.cluster.machine("n1")
        assert world.cluster.leader is machine.master
        world.cut_power("n1")
        world.wait(120)
        assert world.cluster.leader not in (None, machine.master)
        assert [server.is_up for server in world.cluster.broker.nats] == [False, True, True]
        assert (world.host_of("of-n1"), world.restarts) in {("n2", 1), ("n3", 1)}
        flags = world.checks.pool.vms[POOL.vm("of-n1").ref].last_boot_CPU_flags
        assert flags["vendor"] == HOSTS["n2"].cpu_info["vendor"]
        assert (world.recover(), world.problems()) == ([], [])


@pytest.mark.parametrize(("seconds", "earliest_s", "latest_s"), [(0, 60, 80), (110, 110, 116)])
def test_a_restart_waits_for_the_ha_timeout_and_for_the_disk_locks(
    seconds: int, earliest_s: int, latest_s: int
) -> None:
    assert earliest_s <= (downtime_s(installed(lock_time(seconds)), "n2") or 0) <= latest_s


def test_the_leaders_vm_is_restarted_as_soon_as_on_the_installed_pool() -> None:
    assert 75 <= (downtime_s(installed(lock_time(0)), "n1") or 0) <= 80


def test_only_a_host_with_a_fence_device_fails_over_before_the_timeout() -> None:
    fenced = installed(lock_time(0), FenceDeviceVerified(host=HOSTS["n2"].ref, fingerprint="real"))
    assert (downtime_s(fenced, "n2") or WAIT_S_MAX) < 30 < (downtime_s(fenced, "n3") or 0)


def test_a_host_without_a_watchdog_does_not_fail_over() -> None:
    unwatched = installed(HostWatchdogChanged(host=HOSTS["n2"].ref, has_watchdog=False))
    assert downtime_s(unwatched, "n2") is None


@pytest.mark.parametrize(
    ("servers", "failed", "is_restarted"),
    [
        ({"n1": 1, "n2": 0, "n3": 0}, ["n1"], False),
        ({"n1": 1, "n2": 0, "n3": 0}, ["n2"], True),
        ({"n1": 2, "n2": 1, "n3": 0}, ["n2"], True),
        ({"n1": 1, "n2": 1, "n3": 0}, ["n2"], False),
        ({"n1": 1, "n2": 1, "n3": 0, "pi": 1}, ["n2"], True),
        ({"n1": 1, "n2": 1, "n3": 0, "pi": 1}, ["n2", "pi"], False),
    ],
)
def test_a_restart_needs_a_quorum_of_the_real_masters(
    servers: dict[str, int], failed: list[str], *, is_restarted: bool
) -> None:
    incident = installed(lock_time(0), nats_servers(**servers))
    assert (downtime_s(incident, *failed) is not None) == is_restarted
    assert not any("masters" in sentence for sentence in incident.assumptions)


@pytest.mark.parametrize("fault", [SwitchOutage(at=0.0), CableCut(at=0.0, host=1)], ids=repr)
def test_the_only_master_keeps_leading_on_its_isolated_machine(fault: Any) -> None:
    with SteppedWorld(log=installed(nats_servers(n1=1, n2=0, n3=0))) as world:
        world.inject(fault)
        world.wait(30)
        assert world.cluster.leader is not None
        assert (world.recover(), world.problems()) == ([], [])


def test_a_simulation_with_another_failover_plan_stops_and_names_the_difference(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bridge_of = incident_world._bridge_of
    monkeypatch.setattr(
        incident_world, "_bridge_of", lambda *x: with_changes(bridge_of(*x), bridge="eth0")
    )
    expected = "the bridges of n1: br0 in the log, but eth0 in the simulation"
    with pytest.raises(IncidentError, match=expected):
        SteppedWorld(log=POOL)


def test_a_host_reports_the_hardware_of_the_real_host() -> None:
    with SteppedWorld(log=POOL) as world:
        for real in POOL.hosts:
            simulated = world.checks.pool.hosts[real.ref]
            for name in ("cpu_info", "hypervisor", "usb_devices"):
                assert getattr(simulated, name) == getattr(real, name)
            # The simulated agent adds its own capabilities.
            own = (GENERATIONS_CAPABILITY, INCOMING_VTPM, BOOT_FLAGS, DISKLESS_VTPM_COPY)
            assert {*simulated.capabilities} == {*real.capabilities, *own}
        assert list(world.checks.pool.pifs.items()) == list(POOL.pool.pifs.items())


@pytest.mark.parametrize("kind", [ev.VmGuestInfoReported, VmBecameReady])
def test_a_guest_responds_after_its_boot_time_in_the_log(kind: type, tmp_path: Path) -> None:
    vm = POOL.vm("of-n2")
    assert POOL.boot_time(vm) == BootTime(ASSUMED_BOOT_TIME_S, is_assumed=True)
    events: list[ev.Event] = [lock_time(0), ev.VmGuestInfoReported(vm=vm.ref, live=True)]
    if kind is VmBecameReady:
        events[1:] = [
            key_set("VM", vm.ref, "ready-port", "22"),
            key_set("VM", POOL.vm("of-n1").ref, "needs", vm.uuid),
            VmBecameReady(vm=vm.ref, incarnation=vm.incarnation),
        ]
    after_s = 43.0 - (POOL.pool.time_us / 1e6 - vm.booted_at.timestamp())
    incident = load_incident(write_export(tmp_path / "log", extended(*events, after_s=after_s)))
    seconds, is_assumed = incident.boot_time(incident.vm("of-n2"))
    assert (round(seconds, 3), is_assumed) == (43.0, False)
    with SteppedWorld(log=incident) as world:
        world.cut_power("n2")
        world.wait(130)
        times = {type(x.event): x.time_us / 1e6 for x in world.checks.recorded}
    assert 42.9 <= times[kind] - times[ev.VmStarted] <= 45.1


def test_a_simulation_contacts_nothing_that_the_state_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls: list[str] = []
    outbound = [(Mail, "send"), (FenceAgent, "run"), (socket, "getaddrinfo")]
    for owner, name in (*outbound, (socket.socket, "connect")):
        monkeypatch.setattr(owner, name, lambda *_, name=name, **__: calls.append(name))
    incident = installed(
        key_set("pool", POOL.pool.record.ref, "mail-destination", "admin@example.org"),
        FenceDeviceVerified(host=HOSTS["n2"].ref, fingerprint="real"),
        vm_created(name_label="leaving"),
    )
    other_pool = {
        MASTERS: "https://other.example.org",
        TICKET: "t",
        "hardware-version": "3",
        "host": "OpaqueRef:x",
    }
    with SteppedWorld(log=incident) as world:
        world.call("VM.migrate_send", "leaving", other_pool, True, {}, {}, {})
        world.cut_power("n2")
        world.wait(60)
        events = [x.event for x in world.checks.recorded]
    assert any("VM_MIGRATE_CONTACT_REMOTE_SERVICE_FAILED" in str(event) for event in events)
    assert not any(type(event).__name__ == "AlertNotificationStarted" for event in events)
    assert calls == []


def test_a_simulation_deletes_only_its_own_copy_of_an_iso_image() -> None:
    (iso,) = (vdi.ref for vdi in POOL.pool.vdis.values() if vdi.location == "tiny.iso")

    async def delete(world: SteppedWorld) -> None:
        session = Session(world.cluster, random.Random(0))
        for vbd in [x for x in world.checks.pool.vbds.values() if iso == x.config.VDI]:
            await session.call("VBD.eject", vbd.ref)
        await session.call("VDI.destroy", iso)

    with SteppedWorld(log=POOL) as world:
        world._run(delete(world))
        assert iso not in world.checks.pool.vdis
        assert world.problems() == []


def unlink_in_worker_thread(path: Path) -> None:
    """Delete a file as `to_thread` does on behalf of a simulated process."""
    context = contextvars.Context()
    context.run(OWNER.set, cast("Owner", object()))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(context.run, path.unlink).result()


@pytest.mark.parametrize(
    "change",
    [
        os.unlink,
        lambda path: path.write_text(""),
        lambda path: subprocess.run(["rm", path], check=True),
        unlink_in_worker_thread,
    ],
)
def test_a_simulation_cannot_change_the_real_machine(change: Any, tmp_path: Path) -> None:
    (path := tmp_path / "real").write_text("content")

    async def run() -> None:
        change(path)

    with SteppedWorld(log=POOL) as world, pytest.raises(IsolationError):
        world._run(run())
    assert path.read_text() == "content"


def test_a_pool_with_ten_million_events_needs_none_of_them() -> None:
    incident = installed()
    incident.pool.sequence = 10_000_000
    incident.pool.put(with_changes(incident.pool.record, archived_record=4_000_000))
    with SteppedWorld(log=incident) as world:
        world.inject(MasterCrash(at=0.0, master=1, loses_records=1_000))
        world.wait(20)
        assert (world.recover(), world.problems()) == ([], [])
        assert world.checks.recorded[0].sequence == 10_000_001


def test_names_with_spaces_work() -> None:
    ref, name = HOSTS["n2"].ref, "rack 2, top"
    renamed = installed(ev.FieldSet(object_class="host", ref=ref, field="name_label", value=name))
    assert downtime_s(renamed, name) is not None
    with pytest.raises(IncidentError, match="no machine 'rack'; its machines are 'n1', 'rack 2, "):
        renamed.machine("rack")


def test_a_pool_with_a_dead_host_and_a_pending_restart_recovers() -> None:
    with SteppedWorld(log=POOL) as world:
        world.cut_power("n2")
        world.wait(80)
        assert world.checks.pool.restarts
        incident = replace(POOL, pool=world.checks.pool)
    assert incident.unreachable_hosts == ("n2",)
    with SteppedWorld(log=incident) as world:
        assert (world.recover(), world.problems(), world.protected_vms_down()) == ([], [], [])


def replicate_protected_vms(directory: Path) -> simulation.Outcome:
    """Run a seed whose client replicates protected VMs, in a pool that tolerates a host failure."""
    log = write_export(directory / "log", extended())
    return run_seed(1, SimulationConfig(log=str(log), kinds=("copies",), fault_phase_s=20.0))


@pytest.mark.nightly
def test_a_client_ends_the_protection_of_a_vm_to_stop_its_replication(tmp_path: Path) -> None:
    outcome = replicate_protected_vms(tmp_path)
    assert not outcome.violations, str(outcome)


@pytest.mark.nightly
def test_the_merges_of_an_endless_replication_do_not_keep_a_run_from_ending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replication_client, "FAILOVER_PLAN_ERRORS", frozenset())
    monkeypatch.setattr(simulation, "MERGES_TIMEOUT_S", 10.0)
    violations = replicate_protected_vms(tmp_path).violations
    assert any("client copies has not finished" in violation for violation in violations)
