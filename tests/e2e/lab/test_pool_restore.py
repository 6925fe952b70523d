"""docs/how-to/runbook/restore.md recovers real guests whose disks have changed since the backup.

All masters of an installed pool lose their data, and the guests keep running (I47).
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.lab.installed_pools import add_ceph, become_a_pool
from tests.e2e.lab.pools import START_S_MAX, client_of
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.ceph import needs_ceph, running_ceph
from tests.support.lab.machines import clean_machines
from tests.support.lab.recorder import (
    CONSOLES,
    KERNELS,
    Recorder,
    install_recorder,
    new_recorder,
    polling,
)
from tests.support.pool import until

pytestmark = [*BOOTED, pytest.mark.timeout(1800)]
NAMES: Final = ("snapshotted", "reverted", "moved", "halted")
LOSE_MASTER: Final = (
    "systemctl stop vmpool-machine vmpool-master vmpool-nats; "
    "find /var/lib/vmpool/master/ /var/lib/vmpool/nats/ -mindepth 1 -delete"
)


@pytest.fixture(params=["directory", pytest.param("ceph", marks=needs_ceph)])
def machines(
    request: pytest.FixtureRequest, package: Path, tmp_path: Path
) -> Iterator[list[BootedMachine]]:
    def install(machine: BootedMachine) -> None:
        machine.install(package)
        install_recorder(machine)
        if request.param == "ceph":
            machine.install_packages("ceph-common", "qemu-block-extra")

    with clean_machines(tmp_path, "rest", 3, BootedMachine) as machines, ExitStack() as stack:
        become_a_pool(machines, install)
        if request.param == "ceph":
            add_ceph(machines[0], stack.enter_context(running_ceph(machines[0].network.gateway)))
        yield machines


def create_local_sr(machines: list[BootedMachine], name: str) -> None:
    """Create the SR "local" on the host of a running VM."""
    with client_of(machines) as client:
        (vm,) = client.call("VM.get_by_name_label", name)
        host, local = client.call("VM.get_resident_on", vm), {"location": "/var/lib/local-disks"}
        client.call("SR.create", host, local, "0", "local", "", "file", "user", False, {})


def move_to_local_storage(machines: list[BootedMachine], name: str) -> None:
    with client_of(machines) as client:
        (vm,) = client.call("VM.get_by_name_label", name)
        (vbd,) = client.call("VM.get_VBDs", vm)
        disk = client.call("VBD.get_VDI", vbd)
    machines[0].vmpool("vdi", "migrate", disk, "--sr", "local")


def last_record(guest: Recorder) -> int:
    guest.poll()
    return max(guest.runs[-1].printed_at)


def start(machine: BootedMachine, name: str, guest: Recorder) -> int:
    """Start a guest, and return the record that it finds on its disk."""
    runs = len(guest.runs)
    machine.vmpool("vm", "start", name)
    with polling(guest):
        return guest.wait_for_run(runs).found_at_boot["vda"]


def change_disks(machines: list[BootedMachine], guests: dict[str, Recorder]) -> None:
    first = machines[0]
    for _night in range(2):
        first.vmpool("backup", "run", "--schedule", "nightly")
    first.vmpool("vm", "snapshot", "snapshotted", "before an update")
    first.vmpool("vm", "revert", first.vmpool("vm", "snapshot", "reverted", "old").split()[-1])
    guests["reverted"].poll()
    start(first, "reverted", guests["reverted"])
    move_to_local_storage(machines, "moved")
    first.vmpool("vm", "stop", "halted", "--force")


def test_the_runbook_recovers_every_record_without_a_choice(machines: list[BootedMachine]) -> None:
    first = machines[0]
    shutil.copytree(first.directory / KERNELS, first.shared / "vms/kernel", dirs_exist_ok=True)
    guests = {name: new_recorder(first, name, kernels="/srv/vms/kernel") for name in NAMES}
    first.vmpool("vtpm-create", f"vm-uuid={guests['moved'].vm_uuid}")
    for name, guest in guests.items():
        start(first, name, guest)
    create_local_sr(machines, "moved")
    (first.shared / "backups").mkdir()
    first.vmpool("backup", "schedule", "nightly", "--to=/srv/backups", "--verify=0")
    first.vmpool("backup", "run", "--schedule", "nightly")
    first.vmpool("pool", "backup", "/srv/pool.tar.gz")
    change_disks(machines, guests)

    for machine in machines:
        machine.command("sh", "-ec", LOSE_MASTER)
    for machine in machines:
        machine.command("bash", "/opt/vmpool/deploy/install.sh", "/")
    restored = json.loads(first.vmpool("pool", "restore", "/srv/pool.tar.gz", "--yes", "--json"))

    kinds = [entry["kind"] for entry in restored["report"]]
    assert {*kinds} == {"adopted", "leftover", "security"}, restored
    # The next backup has every record that was written before it.
    written = {name: last_record(guest) for name, guest in guests.items()}
    first.vmpool("backup", "run", "--schedule", "nightly")
    for name, guest in guests.items():
        if name != "halted":
            first.vmpool("vm", "stop", name, "--force")
        copy = first.vmpool("backup", "restore", name, "--name", f"{name}-copy").split()[-1]
        assert start(first, copy, Recorder(copy, first.shared / CONSOLES)) >= written[name], name
        first.vmpool("vm", "stop", copy, "--force")
        # So does the guest at its next start.
        acknowledged = last_record(guest)
        assert start(first, name, guest) >= acknowledged, name

    # The report's advice removes all leftovers.
    for entry in json.loads(first.vmpool("pool", "restore-report", "--json")):
        if entry["kind"] == "leftover":
            first.vmpool(*entry["text"].split("`")[1].split()[1:], "--yes")
    until(
        lambda: "Left over" not in first.vmpool("pool", "restore-report"),
        what="nothing is left over",
        timeout_s=START_S_MAX,
    )
