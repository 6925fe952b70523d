"""Linux guests on real hosts boot with Secure Boot, and from an installer CD."""

import pytest

from deploy.lab.hosts import default_cache
from tests.e2e.lab.linux_guests import BOOT_S_MAX
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.support.cli import vmpool
from tests.support.lab.guests import MIB, LabPool
from tests.support.linux.image import LinuxUnavailable
from tests.support.linux.installer import build_installer
from tests.support.pool import until

pytestmark = NEEDS_REAL_GUESTS


@pytest.mark.nightly
@pytest.mark.timeout(1200)
def test_a_uefi_guest_keeps_its_firmware_variables_wherever_it_goes(
    stage: LabPool,
) -> None:
    api = stage.api
    guest = stage.guest(
        "modern",
        **dict.fromkeys(("memory_static_max", "memory_dynamic_max"), str(256 * MIB)),
        HVM_boot_params={"firmware": "uefi"},
        platform={"secureboot": "auto"},
        **stage.linux_fields("loglevel=7"),
    )
    api.VM.start_on(guest.vm, stage.hosts["host1"], False, False)
    # Firmware and kernel take a minute under emulation, and longer on a busy machine.
    guest.wait_for_output(r"(?s)secureboot: Secure boot enabled.*tick 2 ", timeout_s=BOOT_S_MAX)

    def remembered(vm: str) -> str:
        return str(api.VM.get_NVRAM(vm).get("EFI-variables", ""))

    until(lambda: remembered(guest.vm), what="the pool has stored the guest's UEFI variables")
    last = guest.ticks()[-1]
    api.VM.pool_migrate(guest.vm, stage.hosts["host2"], {"live": "true"})
    guest.wait_for_output(rf"tick {last + 3} ")
    api.VM.hard_shutdown(guest.vm)
    # The firmware may have written more variables since the pool first stored them.
    variables = remembered(guest.vm)
    assert variables

    clone = api.VM.clone(guest.vm, "clone")
    api.VM.start_on(clone, stage.hosts["host1"], True, False)
    api.VM.hard_shutdown(clone)
    assert remembered(clone) == variables


@pytest.mark.nightly
@pytest.mark.timeout(1200)
def test_linux_is_installed_from_an_iso_and_then_starts_from_its_disk(stage: LabPool) -> None:
    api = stage.api
    try:
        iso = build_installer(default_cache())
    except LinuxUnavailable as error:
        pytest.skip(str(error))
    (stage.disks.parent / "iso" / "linux.iso").write_bytes(iso)
    words = ("--name", "web", "--iso", "linux.iso", "--disk", "64MiB", "--memory", "128MiB")
    vmpool(stage.pool, "vm", "install", *words)

    (vm,) = api.VM.get_by_name_label("web")
    guest = stage.guest_of(vm)
    installed = guest.wait_for_output(r"lab guest: installed", timeout_s=BOOT_S_MAX)
    # The VM must boot from its disk. The CD, which is still in the drive, would install again.
    again = r"tick 2 .*|lab guest: installing"
    second = guest.wait_for_output(again, after=installed.end(), timeout_s=BOOT_S_MAX)
    assert "blocks=vda" in second[0]
    (drive,) = (vbd for vbd in api.VM.get_VBDs(vm) if api.VBD.get_type(vbd) == "CD")
    assert not api.VBD.get_empty(drive)
    api.VM.clean_shutdown(vm)
