"""Both routes of total-loss.md run as written, after all machines of a default pool are lost.

The old pool has three masters and a further host. Only its store on an NFS share and the recovery
key remain. Each route gets reinstalled machines and its own copy of the store. `-s` shows the
terminal.
"""

import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from deploy.lab.network import connect_host
from tests.e2e.lab.guide_reader import GUIDE_MARKS, GuideMachine, Reader
from tests.e2e.lab.guide_steps import TOTAL_LOSS_STEPS
from tests.e2e.lab.pools import START_S_MAX, is_replicated, leader_of, verify_log
from tests.support.guides import TOTAL_LOSS, runnable_commands
from tests.support.installer import boot_sector
from tests.support.lab.debian_guest import guest_network
from tests.support.lab.machines import clean_machines
from tests.support.pool import until

pytestmark = GUIDE_MARKS
PASSWORD: Final = "tall otter window"


@dataclass(frozen=True, slots=True, kw_only=True)
class Loss:
    """The surviving data of the lost pool, and the values that the tests expect."""

    reader: Reader
    store: Path
    key: str
    authority: str
    guests: list[dict[str, Any]]


def describe_guests(reader: Reader) -> list[dict[str, Any]]:
    """Return everything about the halted VMs that must survive the loss."""
    found = []
    for vm in reader.call("VM.get_all_records").values():
        if vm["is_control_domain"] or vm["is_a_template"] or vm["is_a_snapshot"]:
            continue
        vifs = [reader.call("VIF.get_record", vif) for vif in vm["VIFs"]]
        drives = [reader.call("VBD.get_record", vbd) for vbd in vm["VBDs"]]
        disks = [reader.call("VDI.get_uuid", x["VDI"]) for x in drives if x["type"] == "Disk"]
        export = "rm -f disk.raw; vmpool vdi export {} disk.raw >/dev/null 2>&1; sha256sum disk.raw"
        found.append(
            {
                **{name: vm[name] for name in ("name_label", "uuid", "lost_disks")},
                "cloud-init": vm["platform"].get("cloud-init"),
                "TPMs": [reader.call("VTPM.get_contents", tpm) for tpm in vm["VTPMs"]],
                "NICs": [
                    (x["MAC"], reader.call("network.get_name_label", x["network"])) for x in vifs
                ],
                "disks": sorted(reader.type(export.format(disk)) for disk in disks),
            }
        )
    return sorted(found, key=lambda vm: vm["name_label"])


def install(reader: Reader, *names: str) -> None:
    for name in names:
        reader.machines[name].boot()
        reader.machines[name].install(reader.package)


def join(reader: Reader, *names: str) -> None:
    for name in names:
        install(reader, name)
        token = reader.usual.vmpool("pool", "token").split()[-1]
        reader.type(f"vmpool pool join {token}", on=name)


def wait_for_three_masters(reader: Reader, *, hosts: int) -> None:
    until(lambda: is_replicated(reader.usual), what="the log is replicated", timeout_s=START_S_MAX)
    reader.wait_for_hosts(hosts)


def create_guests(reader: Reader) -> None:
    """Create db on n4, and web in the DMZ with cloud-init, a TPM and a snapshot."""
    for name in ("db", "web"):
        image = boot_sector(f"{name} login: ".encode()).ljust(1 << 20, b"\0")
        (reader.usual.shared / f"{name}.raw").write_bytes(image)
    (reader.usual.shared / "user-data").write_text("#cloud-config\n{}\n")
    reader.type("vmpool network create dmz")
    options = "--memory 64MiB --network"
    reader.type(f"vmpool vm import /srv/db.raw --name db {options} br0")
    reader.type("vmpool vm start db && vmpool vm migrate db --to n4 && vmpool vm stop db --force")
    reader.type(
        f"vmpool vm import /srv/web.raw --name web {options} dmz --cloud-init /srv/user-data"
    )
    reader.call("VTPM.create", *reader.call("VM.get_by_name_label", "web"), False)
    reader.type("vmpool vm start web && vmpool vm snapshot web before")
    reader.type("vmpool vm stop web --force")


def replace_machines(loss: Loss, count: int) -> None:
    """Lose the first machines. Give the new n1 the package, the store and the recovery key."""
    reader = loss.reader
    lost = [*reader.machines.values()][:count]
    for machine in lost:
        machine.stop()
    for number, machine in enumerate(lost, 1):
        machine.reinstall()
        connect_host(machine.network, number)  # The old network namespace has the bridge.
    shutil.rmtree(store := reader.usual.shared / "backups")
    shutil.copytree(loss.store, store)
    install(reader, "n1")
    (reader.usual.directory / "root/recovery-key").write_text(f"{loss.key}\n")


def build_pool(reader: Reader, directory: Path) -> Loss:
    install(reader, "n1")
    reader.type("vmpool pool init --pool lab")
    reader.wait_for_hosts(1)
    key = json.loads(reader.usual.vmpool("pool", "recovery-key", "--json"))["key"]
    join(reader, "n2", "n3", "n4")
    wait_for_three_masters(reader, hosts=4)
    create_guests(reader)
    reader.type(f"echo {PASSWORD} | vmpool user create anna --role vm-admin")
    # A master that has joined after the creation of the key stores the backups.
    if leader_of([*reader.machines.values()]).name != "n3":
        reader.type("vmpool master step-down --to n3")
    (store := reader.usual.shared / "backups").mkdir()
    reader.type("vmpool backup schedule nightly --to nas:/backups --time 02:00")
    reader.type("vmpool backup run")
    guests, authority = describe_guests(reader), reader.type("cat /etc/vmpool/cacert.pem")
    kept = Path(shutil.copytree(store, directory / "kept"))
    return Loss(reader=reader, store=kept, key=key, authority=authority, guests=guests)


@pytest.fixture(scope="module")
def old_pool(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Loss]:
    directory = tmp_path_factory.mktemp("loss")
    with (
        clean_machines(directory, "loss", 4, GuideMachine) as created,
        guest_network(directory, created[0].network) as network,
    ):
        reader = Reader({x.name: x for x in created}, created[0], network, package)
        yield build_pool(reader, directory)


@pytest.fixture
def reader(old_pool: Loss) -> Reader:
    """A reader who has lost all machines."""
    replace_machines(old_pool, 4)
    return old_pool.reader


def follow(reader: Reader, *steps: str) -> None:
    """Run the commands of the guide's steps with these numbers."""
    for step in steps:
        commands = [x for x in runnable_commands(TOTAL_LOSS) if x.heading.startswith(f"{step}. ")]
        assert commands
        for command in commands:
            reader.follow(command, TOTAL_LOSS_STEPS)


def test_a_surviving_host_keeps_its_guest_when_the_masters_are_replaced(old_pool: Loss) -> None:
    """docs/how-to/runbook/restore.md. This test needs the old pool, so it is the first."""
    reader = old_pool.reader
    reader.type("vmpool vm start db")
    guest = reader.machines["n4"].pids("guest=")
    replace_machines(old_pool, 3)
    follow(reader, "1")
    reader.type("vmpool pool restore --from /mnt/backups --key-file recovery-key")
    reader.wait_for_hosts(2)
    until(lambda: reader.vm("db")["power_state"] == "Running", what="the pool has found the guest")
    assert reader.machines["n4"].pids("guest=") == guest != []


def test_the_restored_pool_has_its_users_its_audit_log_and_each_vm_once(
    reader: Reader, old_pool: Loss
) -> None:
    follow(reader, "1", "2b")
    # A run is usually overdue by now, and backs up the VMs without their disks.
    reader.type("vmpool backup run")
    join(reader, "n2", "n3")
    wait_for_three_masters(reader, hosts=3)
    follow(reader, "3")
    assert describe_guests(reader) == old_pool.guests
    follow(reader, "4", "5b")
    reader.type("vmpool vm start db")
    reader.type(f"echo {PASSWORD} >password")
    assert "web" in reader.type("vmpool --user anna --password-file password vm list")
    assert "anna" in str(reader.call("event.get_log", {"type": "SubjectCreated"}))
    assert len(reader.call("host.get_all")) == 3
    assert reader.type("cat /etc/vmpool/cacert.pem") == old_pool.authority
    assert old_pool.key in reader.type("vmpool pool recovery-key", on="n3")
    verify_log(reader.usual)


def test_a_new_pool_has_each_vm_and_new_keys(reader: Reader, old_pool: Loss) -> None:
    follow(reader, "1", "2a", "3")
    assert describe_guests(reader) == old_pool.guests
    follow(reader, "4", "5a")
    assert reader.type("cat /etc/vmpool/cacert.pem") != old_pool.authority
    assert old_pool.key not in reader.type("vmpool pool recovery-key")
    assert len([*reader.usual.shared.glob("backups/nightly/pool.state/*/config")]) == 2
