"""A newcomer's first command on a stock Debian machine, beside the system's libvirtd."""

import shutil
from collections.abc import Iterator

import pytest

from deploy.package.fresh import CLONE, clone_into
from tests.support.pool import until
from tests.support.servers.images import server_image
from tests.support.servers.pool import ServerPool
from tests.support.servers.server import Server

DEMO_TIMEOUT_S = 2_400.0
END = "make run ended with"


@pytest.fixture
def workstation(pool: ServerPool) -> Iterator[Server]:
    """A third server, which is in no pool and has a clone that is already set up."""
    server = Server(pool.native, 3)
    pool.pause()
    try:
        with server.creating_disks(server_image(pool.release)) as root:
            clone_into(root).make("setup")
            (root / "etc/resolv.conf").write_text("")
        server.restore()
        server.wait_for_boot()
        yield server
    finally:
        server.disconnect_ssh()
        pool.down()
        shutil.rmtree(server.directory)


def test_the_demonstration_runs_kvm_guests_as_root(workstation: Server) -> None:
    before = workstation.run("virsh list --all; systemctl show libvirtd --property=NRestarts")
    demo = f"ONCE=1 make -C /{CLONE} run; echo {END} $?"
    workstation.run(f"({demo}) </dev/null >/dev/ttyS0 2>&1 &")
    until(
        lambda: END in workstation.serial_output(),
        what="the demonstration has ended",
        timeout_s=DEMO_TIMEOUT_S,
        interval_min_s=1,
    )
    logs = f"cat /{CLONE}/.vmpool/lab/host*/log"
    assert f"{END} 0" in workstation.serial_output(), (
        workstation.serial_output()[-4000:],
        workstation.run(f"{logs}/libvirtd.log | tail -n 30; dmesg | grep DENIED || true"),
    )
    assert "-accel kvm" in workstation.run(f"{logs}/qemu/*.log")
    assert (
        workstation.run("virsh list --all; systemctl show libvirtd --property=NRestarts") == before
    )
