"""A clone of a machine's disk cannot take over that machine or disturb its guests."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lab.installed_pools import SHARE
from tests.e2e.lab.pools import START_S_MAX, is_replicated, live
from tests.support.installer import installer_iso
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until

pytestmark = BOOTED
INSTALL = "vm install db --iso tiny.iso --disk 16MiB --memory 64MiB"


@pytest.fixture(scope="module")
def machines(
    package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[BootedMachine]]:
    """Three masters with high availability, whose last one runs `db`, and a machine that is off."""
    folder = tmp_path_factory.mktemp("copied")
    with clean_machines(folder, "copy", 4, BootedMachine) as machines:
        first, *others = machines[:3]
        for machine in machines[:3]:
            machine.boot()
            machine.install(package)
            fake_nfs_mount_on(machine)
        (first.shared / "vms").mkdir()
        first.vmpool("pool", "init", "--shared", SHARE)
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        for machine in others:
            machine.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
        until(lambda: live([first]) == 3, what="all hosts are live", timeout_s=START_S_MAX)
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        (first.shared / "vms/iso/tiny.iso").write_bytes(installer_iso())
        first.vmpool(*INSTALL.split())
        first.vmpool("vm", "migrate", "db", "--to", others[-1].name)
        first.vmpool("vm", "protect", "db")
        first.vmpool("ha", "enable", "--tolerate", "1")
        yield machines


def alerts(machine: BootedMachine) -> list[str]:
    """Return what the pool says of copied machines."""
    held = json.loads(machine.vmpool("message-list", "name=HOST_CLONE_DETECTED", "--json"))
    return [each["body"] for each in held]


def starts_of(machine: BootedMachine, vm: str) -> int:
    """Return how often a VM has been started."""
    printed = machine.vmpool("events", "--vm", vm, "--type", "VmStarted", "--after", "0", "--json")
    return len(printed.splitlines())


def test_a_cloned_master_is_reported_and_runs_nothing(machines: list[BootedMachine]) -> None:
    first, _, third, copy = machines
    copy.clone_disk_from(third)
    copy.boot()
    (said,) = until(lambda: alerts(first), what="an alert is raised", timeout_s=START_S_MAX)
    assert third.address in said
    assert copy.address in said
    assert "not a member of the pool" in copy.run("doctor").stdout
    assert (
        copy.command("systemctl", "show", "--property=SubState", "vmpool-nats") == "SubState=dead\n"
    )
    assert "still responds" in copy.run("pool", "rejoin").stderr
    hosts = json.loads(first.vmpool("host", "list", "--json"))
    assert {each["address"] for each in hosts} == {each.address for each in machines[:3]}
    assert live([first]) == 3
    assert starts_of(first, "db") == 1


def test_a_machine_replaces_a_dead_one_when_an_operator_confirms_it(
    machines: list[BootedMachine],
) -> None:
    first, _, third, copy = machines
    third.stop()
    until(
        lambda: starts_of(first, "db") == 2, what="the VM has been restarted", timeout_s=START_S_MAX
    )
    copy.vmpool("pool", "rejoin")
    until(lambda: live([first]) == 3, what="all hosts are live", timeout_s=START_S_MAX)
    until(
        lambda: copy.address in first.vmpool("host", "list", "--json"),
        what="the pool knows the host's new address",
        timeout_s=START_S_MAX,
    )
