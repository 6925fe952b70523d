"""Three installed machines whose only shared storage is Ceph, set up as in the how-to."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.lab.installed_pools import add_ceph
from tests.e2e.lab.pools import START_S_MAX, client_of, is_replicated, leader_of, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.ceph import needs_ceph, running_ceph
from tests.support.lab.machines import clean_machines
from tests.support.lab.recorder import (
    CONSOLES,
    FILLED,
    Recorder,
    install_recorder,
    new_recorder,
    polling,
)
from tests.support.pool import until
from vmpool.client.errors import ClientError

pytestmark = [*BOOTED, needs_ceph, pytest.mark.timeout(1800)]
BACKUP_S_MAX: Final = 400.0
KILL_SERVICES: Final = (
    "systemctl kill -s KILL --kill-whom=main vmpool-agent vmpool-master; pkill -KILL -x nats-server"
)


@pytest.fixture
def machines(package: Path, tmp_path: Path) -> Iterator[list[BootedMachine]]:
    with clean_machines(tmp_path, "rbd", 3, BootedMachine) as machines:
        for machine in machines:
            machine.boot()
            machine.install(package)
            machine.install_packages("ceph-common", "qemu-block-extra")
            install_recorder(machine)
        first, *others = machines
        first.vmpool("pool", "init")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        for machine in others:
            machine.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
        until(lambda: is_replicated(first), what="the log is replicated", timeout_s=START_S_MAX)
        until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
        with running_ceph(first.network.gateway) as ceph:
            add_ceph(first, ceph)
            yield machines


def test_a_guest_and_its_backups_survive_killed_services_and_a_power_cut(
    machines: list[BootedMachine],
) -> None:
    leader = leader_of(machines)
    host, there = (machine for machine in machines if machine is not leader)
    guest = new_recorder(there, "web", disks=2)
    (there.shared / "backups").mkdir()
    with polling(guest):
        there.vmpool("vm", "start", "web", "--on", host.name)
        guest.wait_for_run(0)
        there.vmpool("vm", "protect", "web")
        there.vmpool("ha", "enable", "--tolerate", "1")
        there.vmpool("backup", "schedule", "nightly", "--to=/srv/backups", "--compression=zstd")
        there.vmpool("backup", "run", "--schedule", "nightly")

        with client_of(machines) as client:
            task = client.call("Async.VM_backup.run", [], "nightly")
        leader.command("sh", "-c", KILL_SERVICES)
        host.command("systemctl", "kill", "-s", "KILL", "--kill-whom=main", "vmpool-agent")
        until(lambda: has_succeeded(machines, task), what="it ends", timeout_s=BACKUP_S_MAX)
        assert len(guest.runs) == 1

        written = max(guest.runs[0].printed_at)
        host.stop()
        restarted = guest.wait_for_run(1)
        assert min(restarted.found_at_boot.values()) >= written

        # The guest counts from the beginning again. No earlier backup can hold this record.
        written = max(guest.runs[0].printed_at) + 2
        until(lambda: written in restarted.printed_at, what="it writes", timeout_s=START_S_MAX)
        there.vmpool("backup", "run", "--schedule", "nightly")

    sizes = {x: x.stat().st_size for x in (there.shared / "backups").rglob("*.qcow2")}
    assert 2 * FILLED < sum(sizes.values()) < 3 * FILLED, sizes  # Only the first backup is full.
    restored = there.vmpool("backup", "restore", "web", "--name", "copy", "--schedule", "nightly")
    with polling(copy := Recorder(restored.split()[-1], there.shared / CONSOLES)):
        there.vmpool("vm", "start", "copy")
        first, second = copy.wait_for_run(0).found_at_boot.values()
    assert min(first, second) >= written
    assert abs(first - second) <= 1  # Both disks are from the same instant.


def has_succeeded(machines: list[BootedMachine], task: str) -> bool:
    try:
        with client_of(machines) as client:
            record = client.call("task.get_record", task)
    except ClientError:
        return False
    assert record["status"] in ("pending", "success"), record["error_info"]
    return bool(record["status"] == "success")
