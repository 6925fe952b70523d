"""Installs the package on lab machines, and forms a pool that runs guests."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from deploy.lab.ceph import POOL, USER, Ceph
from tests.e2e.lab.pools import START_S_MAX, client_of, is_replicated, live
from tests.support.installer import installer_iso
from tests.support.lab.booted import BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until
from vmpool.client.errors import ClientError

INSTALL = ("vm", "install", "--iso", "tiny.iso", "--disk", "16MiB", "--memory", "64MiB")
SHARE = "nas:/vms"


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


def installs(package: Path) -> Callable[[BootedMachine], object]:
    """Return a function that installs the package file on a machine."""
    return lambda machine: machine.install(package)


def become_a_pool(
    machines: Sequence[BootedMachine],
    install: Callable[[BootedMachine], object],
    *,
    shared: Sequence[str] = ("/srv/vms", "--allow-local-disk"),
) -> None:
    """Do what the how-to says, with storage and a network that all machines share.

    `shared` are the arguments of `pool init` after `--shared`.
    """
    first, *others = machines
    for machine in machines:
        machine.boot()
        install(machine)
    told = first.vmpool("pool", "init", "--shared", *shared, "--bridge")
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
    """Return the vmpool versions of all agents and masters."""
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


@contextmanager
def installed_pool(
    package: Path, folder: Path, name: str, *options: str, release: str = ""
) -> Iterator[list[BootedMachine]]:
    """Two machines with an NFS share. `options` are for both `pool init` and `pool join`.

    The first has the only master, so the leader never changes. The default `release` is that of
    `chosen_release`.
    """
    with clean_machines(folder, name, 2, partial(BootedMachine, release=release)) as machines:
        first, second = machines
        for machine in machines:
            machine.boot()
            machine.install(package)
            fake_nfs_mount_on(machine)
        (first.shared / "vms").mkdir()
        first.vmpool("pool", "init", "--masters", "1", "--shared", SHARE, *options)
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        second.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1], *options)
        until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
        yield machines


def migrate(master: BootedMachine, name: str) -> None:
    """Migrate the guest to the other host."""
    with client_of([master]) as client:
        (vm,) = client.call("VM.get_by_name_label", name)
        here = client.call("VM.get_resident_on", vm)
        (there,) = {*client.call("host.get_all")} - {here}
        assert client.call("host.get_vms_which_prevent_evacuation", here) == {}
        # The CLI waits longer than an API call does. That is needed because the CPUs emulate this
        # guest and others.
        master.vmpool("vm", "migrate", name, "--to", there)
        assert client.call("VM.get_resident_on", vm) == there


def add_ceph(machine: BootedMachine, ceph: Ceph) -> None:
    """Create an SR in Ceph, and make it the default SR."""
    (machine.shared / "key").write_text(ceph.key)
    options = f"--ceph {ceph.address} --ceph-pool {POOL} --ceph-user {USER}"
    machine.command("sh", "-c", f"{machine.program} sr create ceph {options} </srv/key")
    with client_of([machine]) as client:
        (sr,) = client.call("SR.get_by_name_label", "ceph")
        client.call("pool.set_default_SR", client.call("pool.get_all")[0], sr)
