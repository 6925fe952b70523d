"""Migrate in the web UI moves VMs and templates between hosts that have only local storage."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.devices import a_disk, device_of, plugged
from tests.support.browser import needs_browser, open_view, region
from tests.support.pool import until

pytestmark = [needs_browser, pytest.mark.nightly]


class LocalVm:
    """A VM with a disk and a read-only seed disk in the local SR of host1."""

    def __init__(self, xenapi: Any, ref: str, homes: dict[str, str]) -> None:
        self.ref, self._xenapi, self._homes = ref, xenapi, homes
        seed = a_disk(xenapi, homes["host1"], name_label="seed")
        self._vbds = [
            plugged(xenapi, ref, a_disk(xenapi, homes["host1"], name_label="system")),
            xenapi.VBD.create({**device_of(ref, seed), "mode": "RO"}),
        ]

    def disks(self) -> list[str]:
        return [self._xenapi.VBD.get_VDI(vbd) for vbd in self._vbds]

    def wait_until_moved(self) -> None:
        api = self._xenapi
        until(
            lambda: (
                set(self.disks()) <= set(api.SR.get_VDIs(self._homes["host2"]))
                and not api.VM.get_current_operations(self.ref)
            ),
            what="the disks are on host2",
        )


@pytest.fixture
def vm(xenapi: Any, homes: dict[str, str], make_vm: MakeVm) -> Iterator[LocalVm]:
    local = LocalVm(xenapi, make_vm("nomad"), homes)
    yield local
    if xenapi.VM.get_power_state(local.ref) != "Halted":
        xenapi.VM.hard_shutdown(local.ref)
    disks = local.disks()
    xenapi.VM.destroy(local.ref)
    for disk in disks:
        xenapi.VDI.destroy(disk)


def open_dialog(page: Any) -> None:
    open_view(page, "VMs")
    page.get_by_role("link", name="nomad").click()
    page.get_by_role("button", name="More", exact=True).click()
    page.get_by_role("button", name="Migrate", exact=True).click()


def confirm(page: Any, host: str = "") -> None:
    """Choose the host, check that the dialog names the disks and their SR, and confirm it."""
    dialog = page.get_by_role("dialog")
    if host:
        dialog.get_by_label("Destination host").select_option(host)
    dialog.get_by_text("system, seed").wait_for()
    dialog.get_by_text("to own").wait_for()
    dialog.get_by_role("button", name="Migrate").click()


@pytest.mark.parametrize("way", ["menu", "drag", "selection"])
def test_a_running_vm_migrates_with_its_local_disks(
    page: Any, xenapi: Any, hosts: dict[str, str], vm: LocalVm, way: str
) -> None:
    xenapi.VM.start(vm.ref, False, False)
    if way == "menu":
        open_dialog(page)
    elif way == "drag":
        tile = region(page, "Host host1").get_by_role("link", name="nomad")
        tile.drag_to(region(page, "Host host2"))
    else:
        open_view(page, "VMs")
        page.get_by_label("Select nomad").check()
        page.get_by_label("Migrate the selected VMs to host").select_option(hosts["host2"])
    confirm(page, hosts["host2"] if way == "menu" else "")
    vm.wait_until_moved()
    assert xenapi.VM.get_resident_on(vm.ref) == hosts["host2"]


def test_a_template_moves_to_another_host(
    page: Any, xenapi: Any, hosts: dict[str, str], vm: LocalVm
) -> None:
    xenapi.VM.set_is_a_template(vm.ref, True)
    open_view(page, "VMs")
    page.get_by_role("link", name="Templates").click()
    page.get_by_role("button", name="Migrate template nomad").click()
    confirm(page, hosts["host2"])
    vm.wait_until_moved()


@pytest.mark.parametrize("is_running", [True, False])
def test_an_iso_that_the_host_lacks_is_ejected_only_with_consent(
    page: Any, xenapi: Any, hosts: dict[str, str], local_iso: str, vm: LocalVm, *, is_running: bool
) -> None:
    drive = xenapi.VBD.create({**device_of(vm.ref, local_iso), "type": "CD", "mode": "RO"})
    if is_running:
        xenapi.VM.start(vm.ref, False, False)
    open_dialog(page)
    confirm(page, hosts["host2"])
    page.get_by_role("dialog").get_by_text("or choose another host").wait_for()
    assert xenapi.VBD.get_VDI(drive) == local_iso

    page.get_by_label("Eject setup.iso").check()
    confirm(page)
    vm.wait_until_moved()
    assert xenapi.VBD.get_empty(drive)
    xenapi.VM.assert_can_boot_here(vm.ref, hosts["host2"])


def test_an_evacuation_shows_its_copies_and_ejections_first(
    page: Any, xenapi: Any, hosts: dict[str, str], local_iso: str, vm: LocalVm
) -> None:
    drive = xenapi.VBD.create({**device_of(vm.ref, local_iso), "type": "CD", "mode": "RO"})
    page.get_by_role("link", name="host1", exact=True).first.click()
    page.get_by_role("button", name="Evacuate").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Also move halted VMs").click()
    dialog.get_by_text("disks of the VM nomad").wait_for()
    dialog.get_by_text("setup.iso from the VM nomad").wait_for()
    dialog.get_by_role("button", name="Evacuate now").click()
    vm.wait_until_moved()
    assert xenapi.VBD.get_empty(drive)
    until(lambda: not xenapi.host.get_current_operations(hosts["host1"]), what="host1 is empty")
    xenapi.host.enable(hosts["host1"])
