"""A pool takes a rolling update while its guests run, are backed up and are replicated.

The pool has one master, which therefore still leads while its own machine is updated. It replicates
`web` to another host, and `db` to a recovery site that is updated first. Disks are local, so the
guests stay on their host during the update; test_updated_pool.py covers an update with evacuation.
The tests share these machines and run in order.
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import tostring

import pytest
from defusedxml.ElementTree import fromstring

from host_agent.core.domains.addresses import read_addresses
from shared.hardware.device_addresses import nic_key
from tests.e2e.lab.pools import START_S_MAX, client_of, live
from tests.e2e.lab.updates import (
    REPLICATION_FIELDS,
    assert_guest_was_started_once,
    create_vm,
    read_disk,
    wait_for_new_replicas,
)
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.next_version import NEXT_VERSION
from tests.support.lab.sites import add_site
from tests.support.pool import until

pytestmark = BOOTED
Machines = Sequence[BootedMachine]
DISK_BYTES: Final = 4 << 20
BRIDGE: Final = "br-router"
MACS: Final = ("52:54:00:00:00:01", "52:54:00:00:00:02")


@pytest.fixture(scope="module")
def machines(
    base_package: Path, next_package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Machines]:
    """The master, the second host and the recovery site, all with the last release."""
    with clean_machines(tmp_path_factory.mktemp("update"), "update", 3, BootedMachine) as created:
        for machine in created:
            machine.boot()
            machine.install(base_package)
        shutil.copy(next_package, created[0].shared)
        create_pools(*created)
        create_workload(*created)
        create_router(*created[:2])
        yield created


def test_jobs_run_between_unpacking_and_configuring_the_new_package(
    machines: Machines, next_package: Path
) -> None:
    """`apt-get upgrade` can take minutes between the two steps. The old services keep running."""
    master, _, site = machines
    site.command("dpkg", "--unpack", f"/srv/{next_package.name}")
    assert_backup_succeeds(site, "mail")
    site.command("dpkg", "--configure", "vmpool")
    wait_for_versions(site, NEXT_VERSION)

    assert_backup_succeeds(site, "mail")
    wait_for_new_replicas(master)
    assert_guest_was_started_once(site, "mail")


def test_guests_backups_and_replication_continue_after_a_rolling_update(
    machines: Machines, next_package: Path
) -> None:
    master, second, _ = machines
    master.vmpool("pool", "update", "--in-place", f"/srv/{next_package.name}")
    for machine in (master, second):
        wait_for_installation(machine)
    wait_for_versions(master, NEXT_VERSION, NEXT_VERSION)

    wait_for_new_replicas(master)
    assert_backup_succeeds(master, "db")
    master.vmpool("backup", "restore", "db", "--name", "restored")
    assert read_disk(master, "restored") == (master.shared / "disk.raw").read_bytes()
    for name in REPLICATION_FIELDS:
        assert_guest_was_started_once(master, name)


def test_a_guest_of_the_old_version_migrates_resumes_and_keeps_its_hardware(
    machines: Machines,
) -> None:
    master, second, _ = machines
    hardware = read_hardware(master, "router")
    storage = local_storage(master, second)
    master.vmpool("vm", "migrate", "router", "--to", second.name, "--sr", storage)
    assert read_hardware(second, "router") == hardware
    with client_of([master]) as client:
        (vm,) = client.call("VM.get_by_name_label", "router")
        client.call("VM.set_suspend_SR", vm, client.call("SR.get_by_uuid", storage))
    master.vmpool("vm", "suspend", "router")
    master.vmpool("vm", "resume", "router")
    assert read_hardware(second, "router") == hardware

    with client_of([master]) as client:
        client.call("VM.hard_shutdown", vm)
        vifs = client.call("VIF.get_all_records")
        (first,) = (ref for ref, vif in vifs.items() if vif["MAC"] == MACS[0])
        client.call("VIF.destroy", first)
    master.vmpool("vm", "start", "router", "--on", second.name)
    del hardware[nic_key(MACS[0])]
    assert read_hardware(second, "router") == hardware


def create_pools(master: BootedMachine, second: BootedMachine, site: BootedMachine) -> None:
    master.vmpool("pool", "init", "--name", master.name, "--masters", "1")
    site.vmpool("pool", "init", "--name", site.name, "--masters", "1")
    until(lambda: live([master]) == 1, what="the pool works", timeout_s=START_S_MAX)
    second.vmpool("pool", "join", master.vmpool("pool", "token").split()[-1])
    until(
        lambda: live([master]) == count_storage(master) == 2,
        what="both hosts have storage",
        timeout_s=START_S_MAX,
    )
    until(
        lambda: live([site]) == count_storage(site) == 1,
        what="the recovery site has storage",
        timeout_s=START_S_MAX,
    )
    add_site(master, site)


def count_storage(master: BootedMachine) -> int:
    """Return how many SRs for disks are attached to the hosts of a pool."""
    with client_of([master]) as client:
        srs, pbds = client.call("SR.get_all_records"), client.call("PBD.get_all_records").values()
    return sum(
        pbd["currently_attached"] and srs[pbd["SR"]]["content_type"] != "iso" for pbd in pbds
    )


def create_workload(master: BootedMachine, second: BootedMachine, site: BootedMachine) -> None:
    """Start the guests, and create their first backups and replicas."""
    (master.shared / "disk.raw").write_bytes(os.urandom(DISK_BYTES))
    for host, name in ((master, "web"), (master, "db"), (site, "mail")):
        create_vm(host, name, "/srv/disk.raw")
    for host, name in ((master, "db"), (site, "mail")):
        backup_store(host).mkdir()
        host.vmpool(
            "backup", "schedule", "--to", f"/srv/{backup_store(host).name}", "--verify", "0"
        )
        assert_backup_succeeds(host, name)
    for name, target in (("web", second.name), ("db", f"pool:{site.name}")):
        master.vmpool("vm", "replicate", name, "--to", target, "--every", "30s", "--wait")


def create_router(master: BootedMachine, second: BootedMachine) -> None:
    """Start a guest with a disk and a NIC, and hot-plug a second NIC, which gets the last slot."""
    uuid = master.vmpool(
        "vm", "create", "router", "--memory", "64MiB", "--network", "none"
    ).split()[-1]
    disk = master.vmpool("vdi", "import", "/srv/disk.raw").split()[-1]
    master.vmpool("vbd-create", f"vm-uuid={uuid}", f"vdi-uuid={disk}", "device=0")
    with client_of([master]) as client:
        shared = {"assume_network_is_shared": "true"}
        record = {"name_label": BRIDGE, "bridge": BRIDGE, "managed": False, "other_config": shared}
        vif = {
            "VM": client.call("VM.get_by_uuid", uuid),
            "network": client.call("network.create", record),
        }
        for machine in (master, second):
            machine.command("ip", "link", "add", BRIDGE, "up", "type", "bridge")
        client.call("VIF.create", {**vif, "device": "0", "MAC": MACS[0]})
        master.vmpool("vm", "start", "router", "--on", master.name)
        client.call("VIF.plug", client.call("VIF.create", {**vif, "device": "1", "MAC": MACS[1]}))


def local_storage(master: BootedMachine, host: BootedMachine) -> str:
    """Return the UUID of a host's SR for disks."""
    with client_of([master]) as client:
        (ref,) = client.call("host.get_by_name_label", host.name)
        srs = [client.call("PBD.get_SR", pbd) for pbd in client.call("host.get_PBDs", ref)]
        records = [client.call("SR.get_record", sr) for sr in srs]
    return next(str(sr["uuid"]) for sr in records if sr["content_type"] != "iso")


def read_hardware(host: BootedMachine, name: str) -> dict[str, str]:
    """Return the machine type, device types and addresses of a guest that runs on this host."""
    files = host.command("sh", "-c", f"grep -l '<title>{name}<' /run/libvirt/qemu/*.xml").split()
    domain = fromstring(host.command("cat", *files)).find("domain")
    return {
        "machine": domain.find("os/type").get("machine"),
        "devices": " ".join(sorted({device.tag for device in domain.find("devices")})),
        **read_addresses(tostring(domain, encoding="unicode")),
    }


def backup_store(master: BootedMachine) -> Path:
    return master.shared / f"backups-{master.name}"


def assert_backup_succeeds(master: BootedMachine, name: str) -> None:
    """Back up a VM through the pool's job queue, and check that a restore point was added."""
    before = set(backup_store(master).glob("*/*Z"))
    master.vmpool("backup", "run", "--vm", name)
    assert set(backup_store(master).glob("*/*Z")) - before


def wait_for_installation(machine: BootedMachine) -> None:
    """Wait until apt-get has exited, which happens after `vmpool pool update` has returned."""
    until(
        lambda: not machine.command("systemctl", "list-units", "--no-legend", "vmpool-update*"),
        what=f"{machine.name} has finished the installation",
        timeout_s=START_S_MAX,
    )
    assert machine.command("dpkg", "--audit") == ""


def wait_for_versions(master: BootedMachine, *versions: str) -> None:
    """Wait until all hosts of a pool are live and report these versions, in ascending order."""

    def is_updated() -> bool:
        if live([master]) != len(versions):
            return False
        with client_of([master]) as client:
            hosts = client.call("host.get_all_records").values()
        return sorted(host["software_version"]["vmpool"] for host in hosts) == [*versions]

    until(is_updated, what=f"the hosts run {versions}", timeout_s=START_S_MAX)
