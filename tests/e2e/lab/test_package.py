"""The package from `make package` turns clean machines into a pool.

The tests share their machines and run in order. test_systemd.py covers running and updating vmpool
under systemd.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lab.pools import START_S_MAX, client_of, is_replicated, live
from tests.support.lab.machines import clean_machines
from tests.support.lab.roots import INSTALLED, InstalledMachine
from tests.support.pool import until
from tests.support.vms import vm_record

pytestmark = INSTALLED

# The problems that `vmpool doctor` correctly reports on the lab's machines, which are not real
# servers: no libvirt, no nft, no GRUB, and possibly no clock synchronization and no KVM.
OF_THIS_LAB = (
    *("libvirt:", "during an incoming migration", "the clock is not synchronized", "no KVM"),
    *("VMs on this host reach no external network", "qemu-img is not", "swtpm_setup is not"),
    *("the frame filter cannot be loaded", "the accelerator and the kernel watchdog are unknown"),
    *(f"on {x}, the frame filter has failed (nftables: [Errno 2]" for x in ("n1", "n2")),
    "GRUB is not installed",
)


@pytest.fixture(scope="module")
def machines(
    package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[InstalledMachine]]:
    """Three with the package, in no pool."""
    folder = tmp_path_factory.mktemp("machines")
    with clean_machines(folder, "pkg", 3, InstalledMachine) as made:
        for machine in made:
            machine.install(package)
        yield made


def test_three_clean_machines_become_a_pool(machines: list[InstalledMachine]) -> None:
    become_a_pool(machines)
    for machine in machines:
        found = json.loads(machine.run("doctor", "--json").stdout)
        wrong = [each["text"] for each in found if each["level"] != "ok"]
        assert [text for text in wrong if not text.startswith(OF_THIS_LAB)] == []
    with client_of(machines) as client:
        client.call("VM.create", vm_record("guest"))


def test_the_package_contains_the_disk_of_the_validation_guest(
    machines: list[InstalledMachine],
) -> None:
    script = "import deploy.lab.guest as guest; print(guest.guest_disk())"
    path = machines[0].command("/opt/vmpool/.venv/bin/python", "-I", "-c", script)
    assert path.startswith("/opt/vmpool/")


def test_a_pool_is_restored_on_new_machines_from_its_backup(
    machines: list[InstalledMachine],
) -> None:
    """docs/how-to/runbook/restore.md, without systemd."""
    with client_of(machines) as client:
        expected = {vm["name_label"] for vm in client.call("VM.get_all_records").values()}
    backups = [f"/srv/{machine.name}.tar.gz" for machine in machines]
    for machine, backup in zip(machines, backups, strict=True):
        machine.vmpool("pool", "backup", backup)
    for machine in machines:
        machine.shut_down()
        machine.command("sh", "-c", "rm -r /etc/vmpool /etc/pki /var/lib/vmpool")
        machine.command("sh", "-c", "rm /etc/systemd/system/vmpool-*")

    for machine, backup in zip(machines, backups, strict=True):
        machine.command("tar", "-xzf", backup, "-C", "/", "--strip-components=1", "files")
    for machine in machines:
        machine.command("bash", "/opt/vmpool/deploy/install.sh", "/")
        machine.start("pool", "run")
    machines[0].vmpool("pool", "restore", backups[-1], "--yes")
    until(lambda: live(machines) == 2, what="both hosts are live", timeout_s=START_S_MAX)
    with client_of(machines) as client:
        found = {vm["name_label"] for vm in client.call("VM.get_all_records").values()}
    assert found == expected


def test_updating_and_removing_the_package_does_not_harm_running_guests(
    machines: list[InstalledMachine], next_package: Path
) -> None:
    """Its scripts, with programs in the place of systemd's and libvirt's that write down how they are called."""
    machine = machines[1]  # the last has no agent
    machine.shut_down()
    calls, kept = machine.directory / "calls", machine.directory / "var/lib/vmpool/kept"
    pretended = {"systemctl": 'echo "$@" >>/calls', "virsh": "echo a-guest"}
    for name, does in pretended.items():
        program = machine.directory / "usr/bin" / name
        program.unlink()
        program.write_text(f"#!/bin/sh\n{does}\n")
        program.chmod(0o755)
    (machine.directory / "run/systemd/system").mkdir(parents=True)
    # The master has run as root so far. systemd would have given its state to the unit's user.
    machine.command("chown", "--recursive", "vmpool:", "/var/lib/vmpool/master")
    kept.touch()
    units = [*(machine.directory / "etc/systemd/system").glob("vmpool-*.service")]
    machine.command("systemd-analyze", "verify", *(f"/etc/systemd/system/{x.name}" for x in units))

    machine.install(next_package)
    called = calls.read_text().splitlines()
    restarted = [call for call in called if call.startswith("try-restart vmpool")]
    assert (called[0], restarted[0]) == ("daemon-reload", "try-restart vmpool-master.service")
    ended = [call for call in called if call.startswith(("stop", "disable"))]
    assert ended == [f"disable --quiet --now {x}-tls.socket" for x in ("libvirtd", "virtproxyd")]

    calls.unlink()
    # The link's target is a path in the machine's root directory.
    target = (machine.directory / "var/lib/vmpool/agent/watchdog.json").readlink()
    watchdog = machine.directory / target.relative_to("/")
    wait_for_watchdog_exit(watchdog)
    watchdog.write_text('{"order": {"deadline": 12.5}}')
    with pytest.raises(AssertionError, match="first run `vmpool host remove"):
        machine.command("apt-get", "remove", "--yes", "vmpool")
    assert not calls.exists()

    watchdog.write_text('{"order": {"deadline": null}}')
    machine.command("apt-get", "remove", "--yes", "vmpool")
    assert "disable --now vmpool-master.service" in calls.read_text()
    assert (machine.directory / "etc/vmpool/master.toml").exists()
    machine.command("apt-get", "purge", "--yes", "vmpool")
    assert not (machine.directory / "etc/vmpool").exists()
    assert kept.exists()


def test_a_machine_in_a_container_joins_and_stores_all_its_state_in_its_volume(
    package: Path, tmp_path: Path
) -> None:
    """The Containerfile's steps after the package, on a machine of its own: this needs no container engine."""
    steps = re.findall(
        r"^RUN ((?:.*\\\n)*.*)", Path("deploy/package/Containerfile").read_text(), re.M
    )
    with clean_machines(tmp_path, "box", 2, InstalledMachine) as (first, second):
        for machine in (first, second):
            machine.install(package)
        second.command("sh", "-ec", steps[1])
        first.vmpool("pool", "init", "--name", first.name)
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        token = first.vmpool("pool", "token").split()[-1]
        second.vmpool("pool", "join", token, "--name", second.name, "--no-guests")
        second.start("pool", "run")
        until(
            lambda: second.name in masters([first]),
            what="the second machine is a master",
            timeout_s=START_S_MAX,
        )
        for name in (
            "etc/vmpool/plan.json",
            "etc/pki/CA/cacert.pem",
            "units/vmpool-master.service",
        ):
            assert (second.directory / "state" / name).is_file()


def wait_for_watchdog_exit(state: Path) -> None:
    """Wait until the watchdog has exited, so that it cannot overwrite its file `state`.

    A watchdog without guests exits soon after its agent.
    """
    pid = json.loads(state.read_text())["pid"]
    until(lambda: not Path(f"/proc/{pid}/exe").exists(), what="the process has exited")


def masters(machines: list[InstalledMachine]) -> set[str]:
    """Return the names of those that live."""
    with client_of(machines) as client:
        found = client.call("pool.get_masters").items()
    return {name for name, master in found if master["state"] != "unreachable"}


def become_a_pool(machines: list[InstalledMachine]) -> None:
    """By tokens, as people do it; the third runs no guests."""
    first, *others = machines
    told = first.vmpool("pool", "init", "--name", first.name)
    first.start("pool", "run")
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    for machine, options in zip(others, ([], ["--no-guests"]), strict=True):
        machine.vmpool("pool", "join", told.split()[-1], "--name", machine.name, *options)
        machine.start("pool", "run")
        told = first.vmpool("pool", "token") if machine is not others[-1] else ""
    until(
        lambda: is_replicated(first), what="the event log has three replicas", timeout_s=START_S_MAX
    )
    until(lambda: live(machines) == 2, what="both hosts are live", timeout_s=START_S_MAX)
