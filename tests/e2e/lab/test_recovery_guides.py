"""The runbooks that restore or replace a machine run as written on installed pools.

test_total_loss_guide.py follows total-loss.md, and test_log_guides.py the runbooks that restore the
event log. `-s` shows the terminal.
"""

import json
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from deploy.lab.network import connect_host
from tests.e2e.lab.guide_reader import GUIDE_MARKS, Reader, Step
from tests.e2e.lab.installed_pools import are_complete
from tests.e2e.lab.pools import is_replicated, verify_log
from tests.e2e.lab.runbooks import (
    follow,
    install,
    last_record,
    pool_of,
    report,
    start_on,
    token,
    wait,
)
from tests.support.guides import (
    COPIED_MACHINE,
    MAJORITY_LOST,
    REINSTALL,
    RESTORE,
    TOTAL_LOSS,
    runnable_commands,
)
from tests.support.lab.recorder import KERNELS, new_recorder, polling

pytestmark = [*GUIDE_MARKS, pytest.mark.timeout(1800)]
STORAGE = "var/lib/vmpool/storage"


def reinstall(reader: Reader, name: str) -> None:
    machine = reader.machines[name]
    machine.stop()
    machine.reinstall()
    connect_host(machine.network, int(name[1:]))  # The old network namespace has the bridge.
    install(reader, name)


def add_masters(reader: Reader, *names: str) -> None:
    """Follow the runbook on machines that have the package."""
    for name in names:
        steps = {
            "sudo vmpool pool token": Step(
                after=lambda x, output: x.values.update(TOKEN=output.split()[-1])
            ),
            "sudo vmpool pool join": Step(on=name),
        }
        follow(reader, MAJORITY_LOST, "Add new masters", steps)
    wait(partial(is_replicated, reader.usual), what="the log is replicated")


@pytest.mark.parametrize("members", [3, 2])
def test_a_survivor_recovers_while_its_guest_writes_and_the_old_masters_return(
    package: Path, tmp_path: Path, members: int
) -> None:
    shared = "--shared /srv/vms --allow-local-disk"
    with pool_of(tmp_path, package, members=members, spare=2, options=shared) as reader:
        *lost, survivor, _, _ = machines = [*reader.machines.values()]
        shutil.copytree(survivor.directory / KERNELS, survivor.shared / "vms/kernel")
        db, web = (new_recorder(survivor, x, kernels="/srv/vms/kernel") for x in ("db", "web"))
        start_on(reader, "db", survivor.name)
        start_on(reader, "web", "n1")
        reader.type("vmpool vm protect web && vmpool ha enable --tolerate 0")
        with polling(db), polling(web):
            db.wait_for_run(0)
            web.wait_for_run(0)
        assert "has a quorum" in survivor.run("pool", "recover", "--yes").stderr
        for machine in lost:
            machine.stop()
        acknowledged = last_record(web)
        wait(
            lambda: "stopped: web" in survivor.run("pool", "recover").stderr,
            what="the command shows what is lost",
        )

        follow(reader, MAJORITY_LOST, "Recover the pool on the survivor")
        assert [x for x in report(reader) if x["kind"] == "decision"] == []
        with polling(web):
            assert web.wait_for_run(1).found_at_boot["vda"] >= acknowledged
        for machine in machines[members:]:
            install(reader, machine.name)
        add_masters(reader, *(x.name for x in machines[members:]))
        reader.wait_for_hosts(3)

        written = last_record(db)
        for machine in lost:
            machine.boot()
        units = [x.directory / "etc/systemd/system/vmpool-master.service" for x in lost]
        wait(lambda: not any(map(Path.exists, units)), what="the old masters have left the pool")
        for machine in lost:
            assert machine.pids("vmpool-master") == machine.pids("guest=") == []
            assert "keys are revoked" in machine.command("journalctl", "-b", "-u", "vmpool-master")
        wait(lambda: last_record(db) > written, what="the guest still writes")
        web.poll()
        assert [[run.machine for run in x.runs] for x in (db, web)] == [
            [survivor.name],
            ["n1", survivor.name],
        ]
        reader.wait_for_hosts(3)
        verify_log(survivor)


@pytest.fixture(scope="module")
def reader(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    """Three masters with local storage, and db on n1. The tests below run in order."""
    with pool_of(tmp_path_factory.mktemp("replace"), package, members=3, spare=1) as reader:
        wait(lambda: "br0" in reader.type("vmpool network list"), what="the pool has br0")
        reader.create_small_vm("db")
        yield reader


def test_a_reinstalled_machine_gets_its_data_disk_back(reader: Reader) -> None:
    first = reader.machines["n1"]
    first.stop()
    kept = shutil.copytree(first.directory / STORAGE, first.shared / "data-disk")
    reinstall(reader, "n1")
    shutil.copytree(kept, first.directory / STORAGE, dirs_exist_ok=True)
    steps = {
        "sudo vmpool pool join": Step(on="n1", values=lambda x: {"TOKEN": token(x, on="n2")}),
    }
    follow(reader, REINSTALL, "Reinstall a machine", steps)
    reader.wait_for_hosts(3)
    reader.values["SR_UUID"] = reader.type(f"cat /{STORAGE}/.vmpool-sr", on="n1").strip()
    follow_as_script(reader, REINSTALL, "Reattach a surviving data disk")
    start_on(reader, "db", "n1")
    reader.type("vmpool vm stop db --force")
    follow(reader, REINSTALL, "Change the host name", {"sudo hostnamectl": Step(on="n2")})
    assert reader.call("host.get_by_name_label", "oak")


def follow_as_script(reader: Reader, guide: str, heading: str) -> None:
    """Run a section's commands in one shell, because its assignments have side effects."""
    script = "\n".join(x.text for x in runnable_commands(guide) if x.heading == heading)
    reader.type(script.replace("SR_UUID", reader.values["SR_UUID"]))


def test_a_clone_is_emptied_and_other_hardware_takes_over_a_disk(reader: Reader) -> None:
    original, clone = reader.machines["n2"], reader.machines["n4"]
    purge, rename, rejoin = runnable_commands(COPIED_MACHINE)
    original.stop()
    clone.clone_disk_from(original)
    clone.boot()
    reader.follow(rejoin, {"": Step(on="n4")})
    wait(lambda: clone.address in reader.type("vmpool host list --json"), what="it has rejoined")
    reader.wait_for_hosts(3)
    wait(partial(are_complete, [reader.usual] * 3), what="all masters have the log")

    connect_host(original.network, 2)
    original.clone_disk_from(clone)
    original.boot()
    for command in (purge, rename):
        reader.follow(command, {"": Step(on="n2")})
    assert original.pids("/opt/vmpool") == []
    original.stop()
    reader.wait_for_hosts(3)


def test_a_pool_backup_is_restored_on_a_machine_that_can_run_the_vms(reader: Reader) -> None:
    follow(reader, RESTORE, "Back up the pool")
    key = json.loads(reader.usual.vmpool("pool", "recovery-key", "--json"))["key"]
    (reader.usual.shared / "backups").mkdir()
    reader.type("vmpool backup schedule nightly --to nas:/backups --time 02:00")
    reader.type("vmpool backup run")
    lost_sr = reader.values["SR_UUID"]
    for machine in reader.machines.values():
        machine.stop()
    reinstall(reader, "n1")
    reader.usual = reader.machines["n1"]
    (reader.usual.directory / "root/key").write_text(f"{key}\n")
    follow(reader, TOTAL_LOSS, "1. Open the backup store")
    typed = Step(values=lambda _: {"/mnt/backups": "/mnt/backups --key-file key"})
    follow(reader, RESTORE, "Restore the pool", {"sudo vmpool pool restore": typed})
    reader.wait_for_hosts(1)
    follow(reader, RESTORE, "Read the report")
    reader.values["SR"] = lost_sr
    follow(reader, RESTORE, "If an SR is lost")
    reader.type(f"vmpool sr default $(cat /{STORAGE}/.vmpool-sr)")
    wait(lambda: "No host has" not in str(report(reader)), what="the machine has br0")
    reader.type("vmpool backup restore db --name restored --from /mnt/backups")
    start_on(reader, "restored", "n1")
