"""Installed pools whose machines may have different Debian releases."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from deploy.lab.network import LabNetwork
from tests.e2e.lab.pools import START_S_MAX, client_of, live
from tests.support.installer import installer_iso
from tests.support.lab.booted import BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until
from vmpool.client.errors import ClientError

AGAIN_S_MAX: Final = 120.0


@contextmanager
def mixed_pool(
    folder: Path, packages: Mapping[str, Path], *releases: str
) -> Iterator[list[BootedMachine]]:
    """Yield machines with these releases, which are a pool with storage that all share."""

    def make(folder: Path, network: LabNetwork, number: int) -> BootedMachine:
        return BootedMachine(folder, network, number, release=releases[number - 1])

    with clean_machines(folder, "mixed", len(releases), make) as machines:
        for machine in machines:
            machine.boot()
            machine.install(packages[machine.release])
            fake_nfs_mount_on(machine)
        become_a_pool(machines)
        yield machines


def become_a_pool(machines: list[BootedMachine]) -> None:
    """With storage that all share, and an ISO there."""
    first, *others = machines
    (first.shared / "vms").mkdir()
    first.vmpool("pool", "init", "--shared", "nas:/vms")
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    for machine in others:
        machine.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
    until(lambda: live(machines) == len(machines), what="all hosts are live", timeout_s=START_S_MAX)
    (first.shared / "vms/iso/tiny.iso").write_bytes(installer_iso())


def home_of(name: str, machines: list[BootedMachine]) -> str:
    """Return the name of the host on which a VM runs; "" if it does not."""
    try:
        with client_of(machines) as client:
            (vm,) = client.call("VM.get_by_name_label", name)
            if client.call("VM.get_power_state", vm) != "Running":
                return ""
            host = client.call("VM.get_resident_on", vm)
            return str(client.call("host.get_name_label", host))
    except ClientError:  # The leader has gone with the host.
        return ""
