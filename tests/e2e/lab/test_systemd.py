"""Two production-like machines: systemd runs vmpool's units, and QEMU runs a guest.

The tests share their machines and run in order. They begin with the first machine alone, so that no
lease can expire on a slow test machine.
"""

import hashlib
import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from pool_master.shell.transfers.updates import PACKAGES
from shared.protocol.package_versions import to_debian_version
from tests.e2e.lab.pools import START_S_MAX, agent_versions, client_of, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.existing_services import (
    assert_existing_services_intact,
    install_existing_services,
)
from tests.support.lab.machines import clean_machines
from tests.support.lab.next_version import CURRENT_VERSION, NEXT_VERSION
from tests.support.pool import until
from tests.support.small_package import small_package
from vmpool.machine.config.machine_files import MASTER_DATA

pytestmark = BOOTED
PROGRAMS = ("vmpool-nats", "vmpool-master", "vmpool-agent", "vmpool-machine")
# On a slow machine, typing takes longer than the timeout of login.
WITH_A_USER = """
sed -i 's/^LOGIN_TIMEOUT.*/LOGIN_TIMEOUT 0/' /etc/login.defs
useradd --create-home --shell /bin/sh ada
echo ada:secret | chpasswd
"""
IN_SANDBOX = """
import os, sys
from vmpool.backup.file_restore.sandbox import sandbox_command
os.execvp("env", sandbox_command(("sh", "-c", sys.argv[1]), {}))
"""


@pytest.fixture(scope="module")
def machines(
    package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[BootedMachine]]:
    """Two with the package; the first is a pool with a guest, the second has been used for other things."""
    folder = tmp_path_factory.mktemp("booted")
    with clean_machines(folder, "boot", 2, BootedMachine) as made:
        first, second = made
        for machine in made:
            machine.boot()
        install_existing_services(second)
        assert_existing_services_intact(second)
        for machine in made:
            machine.install(package)
        # With one master, the second machine has no nats-server and connects to that of the first.
        first.vmpool("pool", "init", "--masters", "1")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        first.vmpool("vm", "create", "guest", "--memory", "64MiB")
        first.vmpool("vm", "start", "guest")
        yield made


def test_a_pool_admin_logs_in_at_a_machines_own_console(machines: list[BootedMachine]) -> None:
    first = machines[0]
    first.command("sh", "-ec", WITH_A_USER)
    with client_of([first]) as client:
        (host,) = client.call("host.get_all")
        domain = client.call("host.get_control_domain", host)
        consoles = [
            client.call("console.get_record", console)
            for console in client.call("VM.get_consoles", domain)
        ]
        (location,) = (each["location"] for each in consoles if each["protocol"] == "vt100")
        with closing(client.open_console_socket(location)) as console:
            console.settimeout(START_S_MAX)
            for prompt, typed in (
                ("login: ", "ada"),
                ("Password: ", "secret"),
                ("$ ", "echo $((6 * 7)) $(whoami) $(tty)"),
                ("42 ada /dev/pts/", "exit"),
                ("login: ", ""),
            ):
                heard = ""
                while prompt not in heard:
                    data = console.recv(4_096)
                    assert data, heard
                    heard += data.decode(errors="replace")
                console.sendall(f"{typed}\r".encode())


def test_a_guest_survives_killed_services_and_a_reinstalled_package(
    machines: list[BootedMachine], package: Path
) -> None:
    first = machines[0]
    guest = first.command("pgrep", "qemu-system")
    for program in PROGRAMS:
        first.command("systemctl", "kill", "--signal=KILL", "--kill-who=main", program)
    show = ("systemctl", "show", "--property=NRestarts", "--value")
    for program in PROGRAMS:
        until(lambda: int(first.command(*show, program)) > 0, what=f"{program} starts again")  # noqa: B023
    until(lambda: live([first]) == 1, what="the pool works again", timeout_s=START_S_MAX)
    assert first.command("pgrep", "qemu-system") == guest

    first.command("apt-get", "remove", "--yes", "vmpool")
    assert running(first) == set()
    assert first.command("pgrep", "qemu-system") == guest

    first.install(package)
    assert running(first) == {*PROGRAMS}
    until(lambda: live([first]) == 1, what="the pool is back", timeout_s=START_S_MAX)
    assert "Running" in first.vmpool("vm", "list")
    assert first.command("pgrep", "qemu-system") == guest


def test_a_machine_refuses_an_unsigned_package_from_a_master(
    machines: list[BootedMachine], tmp_path: Path
) -> None:
    """An attacker on the master stores the package directly, bypassing PUT /update's checks."""
    first = machines[0]
    with client_of([first]) as client:
        (pool,) = client.call("pool.get_all")
        (host,) = client.call("host.get_all_records").values()
        package = small_package(tmp_path, "99.0", system := host["software_version"]["system"])
        digest = hashlib.sha256(package.read_bytes()).hexdigest()
        planted = first.directory / MASTER_DATA / PACKAGES / digest
        planted.parent.mkdir(exist_ok=True)
        shutil.copy(package, planted)
        first.command("chown", "--recursive", "vmpool:", str(Path("/") / MASTER_DATA / PACKAGES))
        wanted = {"version": "99.0", "packages": f"{system}={digest}", "in_place": "true"}
        client.call("pool.set_software_update", pool, wanted)
        why = until(
            lambda: client.call("pool.get_software_update", pool).get("error"),
            what="the update reports a problem",
            timeout_s=START_S_MAX,
        )
        assert "not a complete, signed package" in why
        client.call("pool.set_software_update", pool, {})
    assert f"Version: {to_debian_version(CURRENT_VERSION)}+" in first.command(
        "dpkg", "--status", "vmpool"
    )


def test_a_machine_joins_and_a_partial_update_is_rolled_back(
    machines: list[BootedMachine], package: Path, next_package: Path
) -> None:
    first, second = machines
    first.vmpool("vm", "stop", "guest", "--force")
    token = first.vmpool("pool", "token").split()[-1]
    second.command("sh", "-ec", 'umask 027; vmpool pool join "$0" --bridge', token)
    until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)

    shutil.copy(next_package, first.shared)
    second.command("dpkg", "--install", f"/srv/{next_package.name}")
    until(
        lambda: agent_versions(first) == {CURRENT_VERSION, NEXT_VERSION},
        what="the second machine is updated",
        timeout_s=START_S_MAX,
    )

    first.vmpool("pool", "update", f"/srv/{package.name}")

    assert agent_versions(first) == {CURRENT_VERSION}


def test_both_machines_are_updated_and_come_back_after_a_power_cut(
    machines: list[BootedMachine], next_package: Path
) -> None:
    first = machines[0]
    first.vmpool("pool", "update", f"/srv/{next_package.name}")
    assert agent_versions(first) == {NEXT_VERSION}

    for machine in machines:
        machine.stop()
    for machine in machines:
        machine.boot()
    until(lambda: live([first]) == 2, what="both hosts are live again", timeout_s=START_S_MAX)


def test_vms_reach_disks_and_network_on_a_machine_that_is_used_for_other_things(
    machines: list[BootedMachine],
) -> None:
    """The doctor tries it as QEMU's user, and with a frame."""
    _, second = machines
    second.command("iptables", "--policy", "FORWARD", "DROP")
    until(
        lambda: of_vms(second) == {"ok"},
        what="the doctor's checks for VMs pass",
        timeout_s=START_S_MAX,
    )


def test_the_doctor_warns_of_unconfined_guests(machines: list[BootedMachine]) -> None:
    """libvirt cannot use AppArmor on these machines, which share one kernel."""
    found = json.loads(machines[0].run("doctor", "--json").stdout)
    assert [each["level"] for each in found if "guests run unconfined" in each["text"]] == [
        "warning"
    ]


def test_an_installed_agent_in_a_container_uses_no_kernel_watchdog(
    machines: list[BootedMachine],
) -> None:
    """It would reset the machine that runs the tests."""
    found = json.loads(machines[0].run("doctor", "--json").stdout)
    (text,) = [each["text"] for each in found if each["text"].startswith("kernel watchdog")]
    assert "runs in a container" in text


def test_the_sandbox_of_file_restore_cannot_read_the_key_of_the_ca(
    machines: list[BootedMachine],
) -> None:
    master = machines[0]
    master.install_packages("bubblewrap")
    master.command("test", "-s", "/etc/vmpool/plan.json")
    seen = master.command("/opt/vmpool/.venv/bin/python", "-c", IN_SANDBOX, "id -u; ls /etc /var")
    user = master.command("id", "-u", "vmpool-restore")
    assert seen.split() == [user.strip(), "/etc:", "ld.so.cache", "/var:", "tmp"]


def test_a_machine_that_leaves_is_as_it_was_before(machines: list[BootedMachine]) -> None:
    first, second = machines
    first.vmpool("host", "remove", second.name)
    second.purge()
    assert running(second) == set()
    assert not (second.directory / "etc/vmpool").exists()
    assert_existing_services_intact(second)


def of_vms(machine: BootedMachine) -> set[str]:
    """Return how what the doctor says of their disks and their network is."""
    found = json.loads(machine.run("doctor", "--json").stdout)
    said = ("storage:", "QEMU", "VMs on this host", "this machine's firewall")
    return {each["level"] for each in found if each["text"].startswith(said)}


def running(machine: BootedMachine) -> set[str]:
    """Return which of vmpool's units run."""
    argv = ["systemctl", "list-units", "--plain", "--no-legend", "--state=active"]
    lines = machine.command(*argv, "vmpool-*.service").splitlines()
    return {line.split(".")[0] for line in lines}
