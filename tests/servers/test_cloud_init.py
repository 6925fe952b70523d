"""Debian's cloud-init configures a KVM guest from the pool's seed disk."""

from pathlib import Path

from tests.support.lab.debian_image import debian_image
from tests.support.servers.guests import temporary_guest
from tests.support.servers.pool import ServerPool

BOOT_TIMEOUT_S = 2_400.0
USER_DATA = """\
#cloud-config
bootcmd: ['echo "configured as $(cloud-init query local_hostname)" >/dev/ttyS0']
"""


def test_cloud_init_runs_the_user_data(pool: ServerPool, tmp_path: Path) -> None:
    user_data, network = tmp_path / "user-data", tmp_path / "network"
    user_data.write_text(USER_DATA)
    network.write_text("version: 2\nethernets: {}\n")  # The network has no DHCP server.
    options = (f"--cloud-init={user_data}", f"--network-config={network}")
    with temporary_guest(pool, str(debian_image()), *options, verb="import") as guest:
        guest.command("start")
        guest.wait_for_output(f"configured as {guest.name}", timeout_s=BOOT_TIMEOUT_S)
