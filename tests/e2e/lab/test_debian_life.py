"""A Debian 13 guest goes through its life on an installed pool, and is checked from the inside.

After each step, `check` verifies the guest's interface names, disk IDs, addresses and clock, and
the SQLite database that it writes all the time (tests/support/lab/debian_guest.py).

The steps share one pool and run in order. A failed step does not prevent the later ones from
running. With `--pdb`, the pool stays up for inspection.
"""

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain, count
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.lab.installed_pools import installed_pool
from tests.e2e.lab.pools import client_of
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.debian_guest import GuestNetwork, Observation, guest_network
from tests.support.lab.debian_image import debian_image
from tests.support.pool import until

pytestmark = [
    *BOOTED,
    pytest.mark.skipif(shutil.which("dnsmasq") is None, reason="needs dnsmasq"),
    pytest.mark.skipif(shutil.which("ssh") is None, reason="needs ssh"),
]

WEB: Final = "web"
MIB: Final = 1 << 20
# The CPU is emulated, and other tests may compete for it.
BOOT_TIMEOUT_S: Final = 900.0
SETTLE_TIMEOUT_S: Final = 180.0
CLOCK_TOLERANCE_S: Final = 3.0
# A guest is stopped for this long, so that an uncorrected clock exceeds the tolerance.
DOWNTIME_S: Final = 15.0
# A process stops while it is traced, so systemd no longer resets the watchdog's timer.
STOP_INIT: Final = "import ctypes, time; ctypes.CDLL(None).ptrace(16, 1, 0, 0); time.sleep(3600)"


@dataclass
class Guest:
    """The expectations for one VM's guest.

    Attributes:
        rows: The rows that the database must contain, in addition to later acknowledgements.
        absent_rows: The rows that were written after the state to which the guest has returned.
        counted: The number of the guest's acknowledgements that have been considered.
        addresses: The IPv4 and IPv6 address that each MAC address had first.
        boot_id: The kernel's boot ID at the last check.
    """

    rows: set[str] = field(default_factory=set)
    absent_rows: set[str] = field(default_factory=set)
    counted: int = 0
    addresses: dict[str, tuple[str, str]] = field(default_factory=dict)
    boot_id: str = ""


@dataclass
class Life:
    """The pool, and the expectations for its guests.

    Attributes:
        guests: The expectations by VM name, which is also the guest's host name.
        interface_names: The first name of each VIF, by device number. Copies must have the same.
        disk_ids: The first ID of each disk, by its size in bytes. Copies must have the same.
        restore_points: For each snapshot or backup, the rows that were acknowledged before it began,
            and those that were acknowledged before it ended.
    """

    machines: list[BootedMachine]
    network: GuestNetwork
    guests: dict[str, Guest] = field(default_factory=dict)
    interface_names: dict[str, str] = field(default_factory=dict)
    disk_ids: dict[int, str] = field(default_factory=dict)
    restore_points: dict[str, tuple[set[str], set[str]]] = field(default_factory=dict)


def vmpool(life: Life, command: str) -> str:
    """Run a `vmpool` command on the first machine, and return its output."""
    return life.machines[0].vmpool(*command.split())


def call(life: Life, method: str, *parameters: Any) -> Any:
    """Call an API method."""
    with client_of(life.machines[:1]) as client:
        return client.call(method, *parameters)


def record_of(life: Life, name: str) -> Any:
    """Return the record of the VM with this name, with its reference as `ref`."""
    (vm,) = call(life, "VM.get_by_name_label", name)
    return {**call(life, "VM.get_record", vm), "ref": vm}


def macs_of(life: Life, name: str) -> dict[str, str]:
    """Return the MAC addresses of a VM by device number."""
    vifs = [call(life, "VIF.get_record", vif) for vif in record_of(life, name)["VIFs"]]
    return {vif["device"]: vif["MAC"].lower() for vif in vifs}


def alerts_of(life: Life, name: str) -> list[str]:
    """Return the names of a VM's alerts."""
    uuid, alerts = record_of(life, name)["uuid"], call(life, "message.get_all_records")
    return [alert["name"] for alert in alerts.values() if alert["obj_uuid"] == uuid]


def address_of(life: Life, name: str) -> str:
    """Wait for the lease of a VM's first NIC, and return its IPv4 address."""
    mac = macs_of(life, name)["0"]
    what = f"{name} has a lease for its MAC address"
    return until(lambda: life.network.leases(mac)[0], what=what, timeout_s=BOOT_TIMEOUT_S)


def run_inside(life: Life, script: str) -> str:
    """Run a shell script as root in the guest `web`, and return its output."""
    done = life.network.run(address_of(life, WEB), script)
    assert done.returncode == 0, done.stderr
    return done.stdout


def acknowledged_rows(life: Life, name: str) -> set[str]:
    """Return all rows that the guest's database must contain now."""
    guest = life.guests.setdefault(name, Guest())
    new = life.network.acknowledged[name][guest.counted :]
    guest.counted += len(new)
    guest.rows |= {each.row for each in new}
    return set(guest.rows)


def wait_for_rows(life: Life, name: str, number: int = 10) -> None:
    """Wait until the guest has acknowledged `number` further rows."""
    received = life.network.acknowledged[name]
    goal = len(received) + number
    until(lambda: len(received) >= goal, what=f"{name} writes rows", timeout_s=BOOT_TIMEOUT_S)


def eventually(assertion: Callable[[], None]) -> None:
    """Repeat `assertion` until it passes, and raise its error after SETTLE_TIMEOUT_S."""
    deadline = time.monotonic() + SETTLE_TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            return assertion()
        except AssertionError:
            time.sleep(2)
    return assertion()


def observe(life: Life, name: str) -> Observation:
    """Wait until a guest accepts an SSH connection, and return its state."""
    address, what = address_of(life, name), f"{name} accepts SSH connections"
    seen = until(lambda: life.network.observe(address), what=what, timeout_s=BOOT_TIMEOUT_S)
    assert seen is not None
    return seen


def check(life: Life, name: str = WEB, *, has_booted: bool = False) -> None:
    """Check a guest from the inside. `has_booted` is whether it has booted since the last check."""
    wait_for_rows(life, name)
    required, guest = acknowledged_rows(life, name), life.guests[name]
    seen = observe(life, name)
    previous_boot, guest.boot_id = guest.boot_id, seen.boot_id
    assert seen.integrity == "ok"
    assert not required - seen.rows, "acknowledged rows were lost"
    assert not guest.absent_rows & seen.rows, "the database has rows from after its restore point"
    assert (seen.boot_id != previous_boot) == has_booted
    assert not has_booted or seen.cpus == int(record_of(life, name)["VCPUs_at_startup"])
    # A guest needs some time to configure a new device, and the pool to set the guest's clock.
    observations = chain([seen], (observe(life, name) for _ in count()))
    eventually(lambda: check_devices(life, name, next(observations)))
    eventually(lambda: check_clock(life, name))


def check_devices(life: Life, name: str, seen: Observation) -> None:
    """Assert that the guest has exactly the NICs and disks of its VM, with unchanged identities."""
    check_nics(life, name, seen)
    check_disks(life, name, seen)


def check_nics(life: Life, name: str, seen: Observation) -> None:
    """Assert that each NIC has the name and the addresses that it had first, and shares none."""
    macs = macs_of(life, name)
    assert set(seen.interfaces) == set(macs.values())
    others = [
        x for other, guest in life.guests.items() if other != name for x in guest.addresses.values()
    ]
    for device, mac in macs.items():
        leases = life.network.leases(mac)
        assert seen.addresses[mac] == set(leases)
        assert leases == life.guests[name].addresses.setdefault(mac, leases)
        assert all(set(leases).isdisjoint(other) for other in others)
        assert seen.interfaces[mac] == life.interface_names.setdefault(device, seen.interfaces[mac])


def check_disks(life: Life, name: str, seen: Observation) -> None:
    """Assert that each disk has the ID that it had first. All disks differ in size."""
    vbds = record_of(life, name)["VBDs"]
    sizes = {int(call(life, "VDI.get_virtual_size", call(life, "VBD.get_VDI", x))) for x in vbds}
    assert set(seen.disk_ids) == sizes
    for size, disk_id in seen.disk_ids.items():
        assert disk_id == life.disk_ids.setdefault(size, disk_id)


def check_clock(life: Life, name: str) -> None:
    """Assert that the guest's clock is right. The guest has no time server."""
    wait_for_rows(life, name, 1)
    assert abs(life.network.acknowledged[name][-1].skew_s) < CLOCK_TOLERANCE_S


def create_restore_point(life: Life, point: str, command: str) -> None:
    """Run a command that saves the state of `web`, and record which rows that state has."""
    before = acknowledged_rows(life, WEB)
    vmpool(life, command)
    wait_for_rows(life, WEB)  # A row may be committed before the snapshot, but arrive after it.
    life.restore_points[point] = before, acknowledged_rows(life, WEB)
    check(life)


def expect_restore_point(life: Life, name: str, point: str) -> None:
    """Expect the halted or suspended guest `name` to continue from a restore point of `web`."""
    before, until_end = life.restore_points[point]
    later = acknowledged_rows(life, WEB) - until_end
    assert later, "no row was written after the restore point"
    guest = life.guests.setdefault(name, Guest())
    guest.rows, guest.absent_rows = set(before), later


def import_and_boot(life: Life) -> None:
    shared = life.machines[0].shared
    shutil.copy(debian_image(), shared / "debian.qcow2")
    shutil.copy(f"{life.network.key}.pub", shared / "key.pub")
    (shared / "user-data").write_text(life.network.user_data())
    settings = "--cloud-init /srv/user-data --ssh-key /srv/key.pub"
    vmpool(life, f"vm import /srv/debian.qcow2 --name web --memory 768MiB --size 4GiB {settings}")
    vmpool(life, "vm start web")
    check(life, has_booted=True)
    address = address_of(life, WEB)
    until(
        lambda: address in vmpool(life, "vm list"),
        what="`vm list` shows the address",
        timeout_s=SETTLE_TIMEOUT_S,
    )


def hot_plug(life: Life) -> None:
    for command in ("add-disk web 64MiB", "add-disk web 128MiB", "add-nic web", "add-nic web"):
        vmpool(life, f"vm {command}")
    check(life)


def hot_unplug(life: Life) -> None:
    """Leave gaps in the device numbers, which the remaining devices must not move into."""
    vmpool(life, "vm destroy-disk web 2 --yes")
    vmpool(life, "vm remove-nic web 1")
    check(life)


def stop_and_start(life: Life) -> None:
    vmpool(life, "vm stop web")
    vmpool(life, "vm start web")
    check(life, has_booted=True)


def resize(life: Life) -> None:
    """Linux rejects hot-plugged CPUs on a host without KVM, so `check` counts them after a boot."""
    before, size = observe(life, WEB), int(record_of(life, WEB)["memory_static_max"])
    vmpool(life, f"vm set web --memory {size // MIB + 512}MiB --vcpus 2")

    def assert_resized() -> None:
        assert observe(life, WEB).memory_bytes - before.memory_bytes == 512 * MIB

    eventually(assert_resized)
    check(life)


def migrate(life: Life) -> None:
    (target,) = set(call(life, "host.get_all")) - {record_of(life, WEB)["resident_on"]}
    vmpool(life, f"vm migrate web --to {target}")
    assert record_of(life, WEB)["resident_on"] == target
    check(life)


def suspend_and_resume(life: Life) -> None:
    vmpool(life, "vm suspend web")
    # Fixed delay: the guest's clock must fall behind.
    time.sleep(DOWNTIME_S)
    vmpool(life, "vm resume web")
    check(life)


def checkpoint_and_revert(life: Life) -> None:
    create_restore_point(life, "checkpoint", "vm snapshot web checkpoint --memory")
    # Fixed delay: the guest's clock must fall behind.
    time.sleep(DOWNTIME_S)
    vmpool(life, "vm revert checkpoint")
    expect_restore_point(life, WEB, "checkpoint")
    vmpool(life, "vm resume web")
    check(life)


def snapshot(life: Life) -> None:
    create_restore_point(life, "snapshot", "vm snapshot web snapshot")


def clone(life: Life) -> None:
    vmpool(life, "vm clone snapshot clone")
    assert "clone disk" in vmpool(life, "vm show clone")
    expect_restore_point(life, "clone", "snapshot")
    vmpool(life, "vm start clone")
    check(life, "clone", has_booted=True)
    check(life)
    vmpool(life, "vm poweroff clone")


def revert(life: Life) -> None:
    vmpool(life, "vm revert snapshot")
    expect_restore_point(life, WEB, "snapshot")
    vmpool(life, "vm start web")
    check(life, has_booted=True)


def back_up(life: Life) -> None:
    create_restore_point(life, "backup", "backup run --vm web --to /srv/backups --new")


def restore_disconnected(life: Life) -> None:
    vmpool(life, "backup restore web --from /srv/backups --name restored --disconnected")
    expect_restore_point(life, "restored", "backup")
    for verb in ("poweron", "poweroff", "poweron"):
        vmpool(life, f"vm {verb} restored")

    def has_agent_responded() -> bool:
        metrics = call(life, "VM_guest_metrics.get_all_records")
        return bool(metrics.get(record_of(life, "restored")["guest_metrics"], {}).get("os_version"))

    until(has_agent_responded, what="the restored guest has booted", timeout_s=BOOT_TIMEOUT_S)
    assert {life.network.leases(mac) for mac in macs_of(life, "restored").values()} == {("", "")}
    vmpool(life, "vm connect-nic restored")
    check(life, "restored", has_booted=True)
    check(life)
    vmpool(life, "vm poweroff restored")


def report_usage(life: Life) -> None:
    vm = record_of(life, WEB)["ref"]

    def metric(name: str) -> float:
        sources = call(life, "VM.get_data_sources", vm)
        values = {source["name_label"]: float(source["value"]) for source in sources}
        assert name in values
        return values[name]

    def assert_usage_matches() -> None:
        script = "free --bytes | awk '/Mem/ {print $2 - $7}'; df --output=pcent / | tr -dc 0-9"
        memory_used, percent = map(int, run_inside(life, script).split())
        assert metric("memory_used") == pytest.approx(memory_used, abs=100 * MIB)
        assert metric("fs_usage") == pytest.approx(percent / 100, abs=0.03)

    eventually(assert_usage_matches)
    # The writer runs as root, and can still use the file system's reserved blocks.
    run_inside(life, "fallocate -l $(df -B1 --output=avail / | tail -n 1) /filler")
    run_inside(life, "fallocate -l 256M /dev/shm/filler")
    eventually(assert_usage_matches)
    wait_for_alert(life, "VM_FILESYSTEM_FULL")
    run_inside(life, "rm /filler /dev/shm/filler")
    check(life)


def wait_for_alert(life: Life, alert: str) -> None:
    """Wait until `web` has this alert."""
    until(
        lambda: alert in alerts_of(life, WEB), what=f"{alert} is raised", timeout_s=BOOT_TIMEOUT_S
    )


def panic(life: Life) -> None:
    life.network.run(address_of(life, WEB), "echo c >/proc/sysrq-trigger")
    check(life, has_booted=True)
    assert "Kernel panic - not syncing: sysrq" in vmpool(life, "vm console web --log")


def hang(life: Life) -> None:
    assert "VM_WATCHDOG_RESET" not in alerts_of(life, WEB)
    run_inside(life, f"systemd-run --no-block python3 -c '{STOP_INIT}'")
    wait_for_alert(life, "VM_WATCHDOG_RESET")
    check(life, has_booted=True)


STEPS: Final = (
    *(import_and_boot, hot_plug, hot_unplug, stop_and_start, resize, migrate, suspend_and_resume),
    *(checkpoint_and_revert, snapshot, clone, revert, back_up, restore_disconnected),
    *(report_usage, panic, hang),
)


@contextmanager
def new_life(package: Path, directory: Path) -> Iterator[Life]:
    """Yield an installed pool of two hosts, whose guests are bridged to a network with DHCP."""
    with (
        installed_pool(package, directory, "life", "--bridge") as machines,
        guest_network(directory, machines[0].network) as network,
    ):
        yield Life(machines, network)


@pytest.fixture(scope="module")
def life(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Life]:
    debian_image()  # Build the image before the pool competes for the CPUs.
    with new_life(package, tmp_path_factory.mktemp("life")) as started:
        yield started


@pytest.mark.parametrize("step", STEPS, ids=lambda step: step.__name__)
def test_the_guest_keeps_its_identity_clock_and_data(
    life: Life, step: Callable[[Life], None]
) -> None:
    step(life)
