"""A pool with enforcing AppArmor for each file, and its SRs."""

from collections.abc import Iterator
from functools import partial
from typing import Final

import pytest

from deploy.lab.guest import build_guest
from tests.e2e.lab.confined_moves.places import create_local_sr
from tests.e2e.lab.nomads import Place, Site
from tests.support.http import sdk
from tests.support.linux.san_pool import PASSWORD, SERVER, SanPool, running_san_pool, wait_until

NEW_DEVICE: Final = "modprobe loop; truncate --size=2G /lvm.img; losetup --find --show /lvm.img"


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SanPool]:
    with running_san_pool(tmp_path_factory.mktemp("moves"), is_confined=True) as pool:
        yield pool


@pytest.fixture(scope="module")
def site(pool: SanPool) -> Iterator[Site]:
    with sdk(SERVER) as session:
        session.xenapi.login_with_password("root", PASSWORD)
        kernel = build_guest(pool.shared / "kernel")
        hosts = {pool.host_ref(host): host for host in pool.san.hosts}
        consoles = pool.shared / "consoles"
        login = (session.xenapi, SERVER, session.handle)
        yield Site(*login, kernel, consoles, lambda host, command: hosts[host].check(command))


@pytest.fixture(scope="module")
def directories(pool: SanPool) -> list[Place]:
    """Each host's default SR, which also has the memory images of VMs on LVM."""

    def find_sr(host: str) -> str:
        pbds = (pool.call("PBD.get_record", x) for x in pool.call("host.get_PBDs", host))
        srs = (x["SR"] for x in pbds if x["currently_attached"])
        return next((x for x in srs if pool.call("SR.get_type", x) == "file"), "")

    hosts = map(pool.host_ref, pool.san.hosts)
    return [Place(x, wait_until(partial(find_sr, x), "the host has its SR")) for x in hosts]


@pytest.fixture(scope="module")
def volume_groups(pool: SanPool) -> list[Place]:
    """A local LVM SR of each host."""
    hosts = pool.san.hosts
    return [create_local_sr(pool, x, "lvm", device=x.check(NEW_DEVICE).strip()) for x in hosts]


@pytest.fixture(scope="module")
def lun(pool: SanPool, directories: list[Place]) -> Place:
    """An iSCSI SR, as a place on the second host."""
    return Place(directories[1].host, pool.create_sr())
