"""Scheduled backups of a writing guest to each kind of store, across leader changes."""

import json
import shutil
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import pytest

from shared.storage.drivers.directory import mount_point_of
from tests.e2e.lab.pools import START_S_MAX, client_of, leader_of, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.recorder import (
    CONSOLES,
    KERNELS,
    Recorder,
    install_recorder,
    new_recorder,
    polling,
)
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until
from tests.support.s3 import KEY, has_s3_server, s3_server
from vmpool.client.errors import ClientError

pytestmark = [
    *BOOTED,
    pytest.mark.skipif(not has_s3_server(), reason="needs restic, curl and minio"),
]
KEYS: Final = (f"AWS_ACCESS_KEY_ID={KEY}", f"AWS_SECRET_ACCESS_KEY={KEY}", "RESTIC_PASSWORD=secret")
VMS: Final = "nas:/vms"
BACKUPS_S_MAX: Final = 900.0
SCHEDULES: Final = ("beside", "databases", "offsite")


@pytest.fixture
def machines(package: Path, tmp_path: Path) -> Iterator[list[BootedMachine]]:
    with clean_machines(tmp_path, "sched", 3, BootedMachine) as machines:
        for machine in machines:
            machine.boot()
            machine.install(package)
            install_recorder(machine)
            fake_nfs_mount_on(machine)
            shutil.copy(str(shutil.which("restic")), machine.directory / "usr/bin/restic")
        first, *others = machines
        (first.shared / "backups").mkdir()
        (first.shared / "vms/kernel").mkdir(parents=True)
        shutil.copy(first.directory / KERNELS / "recorder", first.shared / "vms/kernel")
        first.vmpool("pool", "init", "--shared", VMS)
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        for machine in others:
            machine.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
        until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
        yield machines


def test_schedules_continue_under_the_next_leader_and_each_restores_the_guests_data(
    machines: list[BootedMachine], tmp_path: Path
) -> None:
    leader = leader_of(machines)
    left = [machine for machine in machines if machine is not leader]
    there = left[0]
    guest = new_recorder(there, "web", kernels=f"{mount_point_of(VMS)}/kernel")
    with polling(guest), s3_server(tmp_path, there.network.gateway) as server:
        with client_of(machines) as client:
            (vm,) = client.call("VM.get_by_name_label", "web")
            client.call("VM.add_to_other_config", vm, "backup-expect", "tick 3 ")
        there.vmpool("vm", "start", "web", "--on", there.name)
        guest.wait_for_run(0)
        soon = f"{datetime.now(UTC) + timedelta(minutes=2):%H:%M}"
        hourly = ("--every", "1", "--time", soon)
        there.vmpool("backup", "schedule", "databases", "--to", "nas:/backups", *hourly)
        there.vmpool("backup", "schedule", "beside", "--to", "Shared storage")
        offsite = ("backup", "schedule", "offsite", "--to", "s3://vms/backups")
        there.command("env", *KEYS, f"AWS_ENDPOINT_URL={server}", there.program, *offsite)
        for schedule in ("beside", "offsite"):
            there.vmpool("backup", "run", "--schedule", schedule)
        until(
            lambda: states(there, "databases") == ["booted"],
            what="the scheduled backup has been boot-tested",
            timeout_s=BACKUPS_S_MAX,
        )

        written = max(guest.runs[0].printed_at)
        with client_of(machines) as client:
            begun = [client.call("Async.VM_backup.run", [], name) for name in SCHEDULES]
        leader.stop()
        until(lambda: ended(left, begun), what="the backups end", timeout_s=BACKUPS_S_MAX)
        for schedule in SCHEDULES:
            there.vmpool("backup", "verify", "web", "--schedule", schedule)
            assert states(there, schedule)[-1:] == ["booted"]
            assert held_by_copy(there, schedule) >= written


def states(machine: BootedMachine, schedule: str) -> list[str]:
    """Return whether the backups of a schedule have booted, the oldest first."""
    rows = json.loads(machine.vmpool("backup", "list", "--json"))
    return [row["state"] for row in rows if row["schedule"] == schedule]


def ended(machines: list[BootedMachine], tasks: list[str]) -> bool:
    """Return whether all tasks have succeeded."""
    try:
        with client_of(machines) as client:
            found = {client.call("task.get_status", task) for task in tasks}
    except ClientError:
        return False
    assert found <= {"pending", "success"}
    return found == {"success"}


def held_by_copy(machine: BootedMachine, schedule: str) -> int:
    """Restore the guest from its last backup, and return the last record that its disk holds when it boots."""
    restored = ("backup", "restore", "web", "--name", f"from {schedule}", "--schedule", schedule)
    copy = Recorder(machine.vmpool(*restored).split()[-1], machine.shared / CONSOLES)
    with polling(copy):
        machine.vmpool("vm", "start", copy.vm_uuid, "--on", machine.name)
        return copy.wait_for_run(0).found_at_boot["vda"]
