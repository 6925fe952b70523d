"""Guests of an installed pool move to other hosts after all kinds of VM operations.

In an installed pool, the agents proxy libvirt and admit only migrations that the leader has
announced. Lab hosts have no such proxy.
"""

import base64
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lab.installed_pools import installed_pool, migrate
from tests.e2e.lab.pools import START_S_MAX, client_of, live
from tests.e2e.lab.tpm_state import secrets_of
from tests.support.installer import installer_iso
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.pool import until

pytestmark = BOOTED
INSTALL = "vm install db --iso tiny.iso --disk 16MiB --memory 64MiB"
# The hardware that Windows 11 requires. The VM has no medium that its firmware can boot.
INSTALL_WITH_TPM = (
    "vm install vault --iso tiny.iso --disk 16MiB --memory 256MiB --secure-boot --tpm"
)
AGENT_SAYS = ("journalctl", "--unit=vmpool-agent", "--output=cat", "--no-pager")
# Installed pools have leases of 20 s.
LEASE_S_MAX = 60.0
# After each change, the guest differs from the definition with which it was started, or it starts
# from the result of the earlier changes.
CHANGES = (
    "vm-snapshot vm={} new-name-label=before",
    "backup run --vm {} --to /srv/backups --new",
    "vm-cd-eject vm={}",
    "vm suspend {}",
    "vm resume {}",
    "snapshot-uninstall uuid=before force=true",
    "vm stop {} --force",
    "vm start {}",
)


@pytest.fixture(scope="module")
def machines(
    package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[BootedMachine]]:
    """An installed pool, where `db` runs."""
    with installed_pool(package, tmp_path_factory.mktemp("installed"), "move") as machines:
        first, _ = machines
        (first.shared / "vms/iso/tiny.iso").write_bytes(installer_iso())
        for install in (INSTALL, INSTALL_WITH_TPM):
            first.vmpool(*install.split())
        yield machines


def test_a_guest_survives_a_network_outage_that_is_longer_than_a_lease(
    machines: list[BootedMachine],
) -> None:
    """The pool would not restart the guest on another host automatically."""
    first, second = machines
    first.vmpool("vm", "migrate", "db", "--to", second.name)
    second.set_cable(is_plugged=False)
    until(
        lambda: "MustFence" in second.command(*AGENT_SAYS),
        what="the agent has self-fenced",
        timeout_s=LEASE_S_MAX,
    )
    until(lambda: live([first]) == 1, what="the pool has noticed", timeout_s=LEASE_S_MAX)
    second.set_cable(is_plugged=True)
    until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
    migrate(first, "db")
    starts = first.vmpool("events", "--vm", "db", "--type", "VmStarted", "--after", "0", "--json")
    assert len(starts.splitlines()) == 1


@pytest.mark.parametrize("name", ["db", "vault"])
def test_a_guest_migrates_after_every_kind_of_vm_operation(
    machines: list[BootedMachine], name: str
) -> None:
    first, _ = machines
    migrate(first, name)
    for change in CHANGES:
        first.vmpool(*change.format(name).split())
        with client_of([first]) as client:
            (vm,) = client.call("VM.get_by_name_label", name)
            is_running = client.call("VM.get_power_state", vm) == "Running"
        if is_running:
            migrate(first, name)


def test_a_vm_has_the_same_tpm_wherever_it_starts(machines: list[BootedMachine]) -> None:
    first, second = machines
    held = secrets_of(tpm_of(first))
    assert held
    first.vmpool("vm", "stop", "vault", "--force")
    for machine in (first, second):
        first.vmpool("vm", "start", "vault", "--on", machine.name)
        assert held & secrets_of(tpm_of(first))
        if machine is first:
            migrate(first, "vault")
            assert held & secrets_of(tpm_of(first))
            first.vmpool("vm", "stop", "vault", "--force")

    second.stop()
    until(lambda: live([first]) == 1, what="the pool has noticed", timeout_s=LEASE_S_MAX)
    first.vmpool("host", "declare-dead", second.name, "--reason", "it is off", "--yes")
    first.vmpool("vm", "start", "vault", "--on", first.name)
    first.vmpool("vm", "stop", "vault", "--force")
    assert held & secrets_of(tpm_of(first))


def tpm_of(master: BootedMachine) -> bytes:
    """Return what the TPM holds."""
    with client_of([master]) as client:
        (vm,) = client.call("VM.get_by_name_label", "vault")
        (vtpm,) = client.call("VM.get_VTPMs", vm)
        return base64.b64decode(client.call("VTPM.get_contents", vtpm))
