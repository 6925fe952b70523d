"""A Linux guest boots under KVM from UEFI firmware."""

from deploy.lab.hosts import default_cache
from tests.support.linux.image import COMMAND_LINE, build_linux
from tests.support.servers.guests import temporary_guest
from tests.support.servers.pool import ServerPool


def test_a_uefi_guest_boots_and_its_variables_are_stored(pool: ServerPool) -> None:
    linux = build_linux(default_cache())
    files = (
        f"--kernel={pool.add_kernel(linux.kernel)}",
        f"--ramdisk={pool.add_kernel(linux.initrd)}",
    )
    with temporary_guest(pool, "--firmware=uefi", *files, f"--args={COMMAND_LINE}") as guest:
        guest.start("s2")
        guest.command("stop")
        assert guest.call("get_NVRAM")["EFI-variables"]
