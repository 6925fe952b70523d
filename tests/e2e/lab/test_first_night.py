"""An administrator's first evening and night with three installed machines.

The only manual steps are those in the how-to guide. Guests on surviving machines keep running, and
guests of a dead machine are restarted.
"""

import json
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from shared.settings.ha_timeout import TIMEOUT_S_DEFAULT
from tests.e2e.lab.test_joining import (
    START_S_MAX,
    client_of,
    is_replicated,
    live,
    vms_being_created,
)
from tests.support.installer import installer_iso
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.next_version import NEXT_VERSION
from tests.support.lab.roots import ARCHIVES
from tests.support.pool import until
from vmpool.client.errors import ClientError

pytestmark = BOOTED
INSTALL = ("vm", "install", "--iso", "tiny.iso", "--disk", "16MiB", "--memory", "64MiB")

# Holds APT's download lock, as unattended upgrades do for a few minutes each night.
DOWNLOADING = f"import fcntl, time; file = open('/{ARCHIVES}/lock', 'w'); fcntl.lockf(file, fcntl.LOCK_EX); time.sleep(3600)"


@pytest.fixture(scope="module")
def machines(
    package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[BootedMachine]]:
    """A pool as after the how-to, for all tests here."""
    with pool_with_guests(tmp_path_factory.mktemp("night"), "night", installs(package)) as made:
        yield made


@contextmanager
def pool_with_guests(
    folder: Path,
    name: str,
    install: Callable[[BootedMachine], object],
    kind: type[BootedMachine] = BootedMachine,
) -> Iterator[list[BootedMachine]]:
    """Three machines as after the how-to, with a protected guest on each."""
    with clean_machines(folder, name, 3, kind) as made:
        become_a_pool(made, install)
        first = made[0]
        (first.shared / "vms/iso/tiny.iso").write_bytes(installer_iso())
        for machine in made:
            first.vmpool(*INSTALL, "--name", f"of-{machine.name}", "--network", "br0")
            first.vmpool("vm", "protect", f"of-{machine.name}")
            if not is_at(made, machine):
                first.vmpool("vm", "migrate", f"of-{machine.name}", "--to", machine.name)
        first.vmpool("ha", "enable", "--tolerate", "1")
        yield made


def test_all_machines_are_updated_under_load_after_snapshots_and_backups(
    machines: list[BootedMachine], next_package: Path
) -> None:
    first = machines[0]
    for machine in machines:
        first.vmpool("vm", "snapshot", f"of-{machine.name}", "before")
    first.vmpool("backup", "run", "--to", "/srv/backups", "--new")
    shutil.copy(next_package, first.shared)
    for machine in machines:
        machine.command("umount", f"/{ARCHIVES}")  # which all labs share
        machine.command("systemd-run", "python3", "-c", DOWNLOADING)
    began = starts(machines)
    with vms_being_created(first) as created:
        first.vmpool("pool", "update", f"/srv/{next_package.name}")
    assert versions(machines) == {NEXT_VERSION}
    with client_of(machines) as client:
        vms = {vm["name_label"] for vm in client.call("VM.get_all_records").values()}
    assert {*created} <= vms
    assert starts(machines) == began, "a guest was restarted"
    assert all(is_at(machines, machine) for machine in machines)
    assert json.loads(first.vmpool("log", "verify", "--json"))["is_valid"]


def test_each_machine_may_lose_power_and_only_its_guests_are_restarted(
    machines: list[BootedMachine],
) -> None:
    for machine in machines:
        others = [each for each in machines if each is not machine]
        here = guests_of(machines, machine)
        assert here
        began = starts(machines)
        machine.stop()
        until(
            partial(have_started, others, began | {name: began[name] + 1 for name in here}),
            what=f"the guests of {machine.name} run again",
            timeout_s=START_S_MAX,
        )
        machine.boot()
        until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
        until(
            partial(are_complete, machines),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        machine.command("vmpool", "host", "enable", machine.name)
        for name in here:
            machine.vmpool("vm", "migrate", name, "--to", machine.name)


def test_two_machines_are_shut_down_in_order_and_all_guests_continue_on_the_third(
    machines: list[BootedMachine],
) -> None:
    """No leader can be elected then.

    The guests have migrated to the last machine, which keeps running them.
    """
    began, (last, *others) = starts(machines), machines
    for machine in others:
        machine.shut_down()
    time.sleep(2 * TIMEOUT_S_DEFAULT)
    assert len(last.command("virsh", "list", "--name").split()) == len(machines)
    for machine in others:
        machine.boot()
    until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
    until(
        partial(have_started, machines, began),
        what="the same guests have started",
        timeout_s=START_S_MAX,
    )


def installs(package: Path) -> Callable[[BootedMachine], object]:
    """Return what installs a package file on a machine."""
    return lambda machine: machine.install(package)


def become_a_pool(
    machines: Sequence[BootedMachine], install: Callable[[BootedMachine], object]
) -> None:
    """Do what the how-to says, with storage and a network that all machines share."""
    first, *others = machines
    for machine in machines:
        machine.boot()
        install(machine)
    told = first.vmpool("pool", "init", "--shared", "/srv/vms", "--allow-local-disk", "--bridge")
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    for machine in others:
        machine.vmpool("pool", "join", told.split()[-1], "--bridge")
        told = first.vmpool("pool", "token")
    until(
        lambda: is_replicated(first), what="the event log has three replicas", timeout_s=START_S_MAX
    )
    until(lambda: live(machines) == len(machines), what="all hosts are live", timeout_s=START_S_MAX)
    until(
        lambda: "br0" in first.vmpool("network", "list"),
        what="the pool shows the machines' network",
        timeout_s=START_S_MAX,
    )


def versions(machines: Sequence[BootedMachine]) -> set[str]:
    """Return those of all agents and masters."""
    with client_of(machines) as client:
        hosts = client.call("host.get_all_records").values()
        masters = client.call("pool.get_masters").values()
    return {
        *(host["software_version"]["vmpool"] for host in hosts),
        *(master["version"] for master in masters),
    }


def starts(machines: Sequence[BootedMachine]) -> dict[str, int]:
    """Return how often each guest was started."""
    with client_of(machines) as client:
        vms = running(client)
        events = client.call("event.get_log", {"type": "VmStarted"})
    return {vm["name_label"]: sum(ref in str(each) for each in events) for ref, vm in vms.items()}


def have_started(machines: Sequence[BootedMachine], expected: dict[str, int]) -> bool:
    try:
        return starts(machines) == expected
    except ClientError:  # There is no leader yet.
        return False


def running(client: Any) -> dict[str, Any]:
    records = client.call("VM.get_all_records")
    return {
        ref: vm
        for ref, vm in records.items()
        if vm["power_state"] == "Running" and not vm["is_control_domain"]
    }


def guests_of(machines: Sequence[BootedMachine], machine: BootedMachine) -> list[str]:
    """Return the names of the guests on a machine."""
    with client_of(machines) as client:
        hosts = client.call("host.get_all_records")
        return [
            vm["name_label"]
            for vm in running(client).values()
            if hosts[vm["resident_on"]]["name_label"] == machine.name
        ]


def is_at(machines: Sequence[BootedMachine], machine: BootedMachine) -> bool:
    return f"of-{machine.name}" in guests_of(machines, machine)


def are_complete(machines: Sequence[BootedMachine]) -> bool:
    """Return whether all masters have the complete event log."""
    with client_of(machines) as client:
        masters = client.call("pool.get_masters").values()
    return [each["log_store_state"] for each in masters] == ["complete"] * len(machines)
