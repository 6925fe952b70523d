"""A Linux guest boots under KVM from UEFI firmware."""

from tests.support.linux.image import COMMAND_LINE
from tests.support.servers.guests import linux_files, temporary_guest
from tests.support.servers.pool import ServerPool


def test_a_uefi_guest_boots_and_its_variables_are_stored(pool: ServerPool) -> None:
    options = ("--firmware=uefi", *linux_files(pool), f"--args={COMMAND_LINE}")
    with temporary_guest(pool, *options) as guest:
        guest.start("s2")
        guest.command("stop")
        assert guest.call("get_NVRAM")["EFI-variables"]


def test_secure_boot_is_enabled_for_a_guest(pool: ServerPool) -> None:
    options = ("--secure-boot", *linux_files(pool), f"--args={COMMAND_LINE} loglevel=7")
    with temporary_guest(pool, *options) as guest:
        guest.command("start", "--on=s2")
        # Debian 13's firmware refuses a kernel that it cannot verify. Debian 12's starts it.
        guest.wait_for_output("Secure boot enabled|Secure boot image verification failed")
        guest.call("hard_shutdown")
        assert guest.call("get_NVRAM")["EFI-variables"]
