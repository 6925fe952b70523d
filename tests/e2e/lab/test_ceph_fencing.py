"""Ceph rejects the guests of a dead host, and every writer is recorded before it writes (I46)."""

import contextlib
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import libvirt
import pytest
import XenAPI

from deploy.lab.ceph import Ceph
from deploy.lab.guest import real_guests_unavailable_reason
from deploy.lab.hosts import Lab
from deploy.lab.network import LabNetwork
from deploy.lab.preflight import LabUnavailable
from deploy.lab.processes import signal_all
from tests.e2e.lab.guest_disks import HELD
from tests.e2e.lab.power_cuts import MISSED_S_MAX
from tests.e2e.sdk.devices import a_disk, plugged
from tests.e2e.sdk.transfers import get, put
from tests.support.http import short_directory
from tests.support.lab.ceph import device_config, needs_ceph, running_ceph
from tests.support.lab.guests import Guest, LabPool
from tests.support.lab.networks import own_network
from tests.support.pool import RunningPool, until

REASON: Final = real_guests_unavailable_reason()
pytestmark = [
    needs_ceph,
    pytest.mark.lab,
    pytest.mark.libvirt,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(REASON is not None, reason=str(REASON)),
]
Setup = tuple[LabPool, Ceph, str]


@pytest.fixture
def setup(request: pytest.FixtureRequest) -> Iterator[Setup]:
    """A lab pool with a Ceph cluster and its SR. The parameter is the number of hosts."""
    with short_directory() as folder:
        name = own_network("fence").name
        pool = RunningPool(folder / "pool", hosts=request.param, hypervisor="lab", name=name)
        try:
            pool.start()
            with pool.session() as api, running_ceph(LabNetwork(name).gateway) as ceph:
                host, config = api.host.get_all()[0], device_config(ceph)
                sr = api.SR.create(host, config, "0", "ceph", "", "rbd", "user", True, {})
                pbds = api.SR.get_PBDs(sr)
                until(lambda: all(map(api.PBD.get_currently_attached, pbds)), what="it is plugged")
                yield LabPool(pool, api), ceph, sr
            pool.stop()
        finally:
            pool.kill_all()
            with contextlib.suppress(LabUnavailable):
                Lab.open(pool.data / "lab").down()


def recorded_clients(api: Any, vdi: str) -> set[str]:
    """Return all addresses that the event log has ever recorded for a disk."""
    name = api.VDI.get_location(vdi)
    events = (json.loads(x["detail"]) for x in api.event.get_log({"type": "RbdClientsRecorded"}))
    return {client for event in events for client in event["clients"].get(name, ())}


def blocklist(ceph: Ceph) -> set[str]:
    output = ceph.run_tool("osd", "blocklist", "ls", "-f", "json")
    return {entry["addr"] for entry in json.JSONDecoder().raw_decode(output.strip())[0]}


def declare_dead(api: Any, host: str) -> None:
    def is_accepted() -> bool:
        with contextlib.suppress(XenAPI.Failure):
            api.host.declare_dead(host)
            return True
        return False

    until(is_accepted, what="the host is declared dead", timeout_s=MISSED_S_MAX)


def assert_rejected(stage: LabPool, guest: Guest) -> None:
    """Let the old guest on the first host run, and wait until a disk error has paused it."""
    with contextlib.closing(libvirt.open(stage.lab.hosts[0].migrate_uri)) as connection:
        domain = connection.lookupByUUIDString(stage.api.VM.get_uuid(guest.vm))
        stopped = [libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_IOERROR]
        if domain.state() == [libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_USER]:
            domain.resume()
        until(lambda: domain.state() == stopped, what="Ceph rejects the guest", timeout_s=120)


@pytest.mark.parametrize("setup", [2], indirect=True)
def test_after_a_failover_ceph_rejects_the_old_guests_whether_or_not_they_had_the_lock(
    setup: Setup,
) -> None:
    stage, ceph, sr = setup
    api, first, second = stage.api, stage.hosts["host1"], stage.hosts["host2"]
    writer, idle = stage.guest("writer"), stage.guest("idle")
    disks = [a_disk(api, sr) for _ in range(2)]
    for guest, vdi in zip((writer, idle), disks, strict=True):
        plugged(api, guest.vm, vdi)
    api.VM.start_on(writer.vm, second, False, False)
    writer.wait_for_output(r"tick 2 .* blocks=vda")
    api.VM.pool_migrate(writer.vm, first, {})
    api.VM.start_on(idle.vm, first, True, False)
    writer.wait_for_output(rf"tick {writer.ticks()[-1] + 2} ")
    old = [recorded_clients(api, vdi) for vdi in disks]

    agent = stage.pool.pids["host1"]
    assert agent in stage.lab.processes_on(stage.lab.hosts[0])
    stage.lab.freeze_host(stage.lab.hosts[0])
    try:
        declare_dead(api, first)
        before = len(writer.output)
        for guest in (writer, idle):
            api.VM.start_on(guest.vm, second, False, False)
        assert writer.wait_for_output(HELD, after=before)[1] == "writer"
        assert [len(clients & blocklist(ceph)) for clients in old] == [1, 1]
        assert len(blocklist(ceph)) == 2
        # The agent stays frozen, because it would destroy the old guests before they write.
        signal_all(lambda: stage.lab.processes_on(stage.lab.hosts[0]) - {agent}, signal.SIGCONT)
        for guest in (writer, idle):
            assert_rejected(stage, guest)
    finally:
        stage.lab.thaw_host(stage.lab.hosts[0])

    until(
        lambda: api.event.get_log({"type": "RbdClientsRetired"}), what="the old guests have ended"
    )
    for guest in (writer, idle):
        assert api.VM.get_power_state(guest.vm) == "Running"
        api.VM.hard_shutdown(guest.vm)


@pytest.mark.parametrize("setup", [1], indirect=True)
def test_the_clients_of_imports_and_of_a_plugged_disk_are_recorded(
    setup: Setup, tmp_path: Path
) -> None:
    stage, ceph, sr = setup
    api, guest, vdi = stage.api, stage.guest("plugged"), a_disk(stage.api, sr)
    content = b"imported\n".ljust(int(api.VDI.get_virtual_size(vdi)), b"\0")
    (tmp_path / "raw").write_bytes(content)
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", "raw", "new"], cwd=tmp_path, check=True)

    assert put(stage.pool, (tmp_path / "new").read_bytes(), vdi=vdi, format="qcow2")[0] == 200
    assert get(stage.pool, vdi=vdi)[1] == content
    assert len(recorded_clients(api, vdi)) == 1

    api.VM.start(guest.vm, False, False)
    guest.wait_for_output(r"tick 2 ")
    api.VBD.plug(plugged(api, guest.vm, vdi))
    assert len(recorded_clients(api, vdi)) == 2
    guest.wait_for_output(rf"tick {guest.ticks()[-1] + 2} ")
    api.VM.hard_reboot(guest.vm)
    assert len(recorded_clients(api, vdi)) == 3
    api.VM.hard_shutdown(guest.vm)
    assert blocklist(ceph) == set()
