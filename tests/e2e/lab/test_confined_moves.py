"""Each kind of move works under enforcing AppArmor, in directories and on LVM (I56).

The hosts are User Mode Linux machines with real iSCSI, LVM, libvirt, QEMU and swtpm. QEMU runs as
the distribution's unprivileged user.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import pytest

from deploy.lab.guest import build_guest
from deploy.lab.preflight import lab_unavailable_reason
from tests.e2e.lab.nomads import Nomad, Place, Site
from tests.e2e.sdk.devices import MIB, a_disk
from tests.support.http import sdk
from tests.support.lab.backups import digest
from tests.support.linux.machine import LinuxMachine
from tests.support.linux.san_pool import PASSWORD, SERVER, SanPool, running_san_pool, wait_until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.timeout(5400),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
# Faster ticks would take the CPU from the host's programs.
TICK_MS: Final = 1_000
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


def create_local_sr(pool: SanPool, machine: LinuxMachine, kind: str, **config: str) -> Place:
    host = pool.host_ref(machine)
    return Place(host, pool.call("SR.create", host, config, "0", kind, "", kind, "user", False, {}))


@contextmanager
def confined_nomad(pool: SanPool, site: Site, place: Place) -> Iterator[Nomad]:
    """Yield a new VM, which must have run under AppArmor on both hosts and be deleted afterwards."""
    nomad = Nomad.create(site, place, tick_ms=TICK_MS)
    yield nomad
    for host in pool.san.hosts:
        assert f'name="libvirt-{nomad.guest.uuid}"' in host.check("dmesg | grep profile_load")
    wait_until(lambda: not site.api.VDI.get_all(), "all images are deleted")


def test_each_move_in_directories(pool: SanPool, site: Site, directories: list[Place]) -> None:
    other = create_local_sr(pool, pool.san.hosts[1], "file", location="/srv/further")
    with confined_nomad(pool, site, directories[0]) as nomad:
        nomad.make_each_move(directories[1], other.sr)


def test_live_moves_on_local_and_shared_lvm(
    pool: SanPool, site: Site, volume_groups: list[Place], lun: Place
) -> None:
    with confined_nomad(pool, site, volume_groups[0]) as nomad:
        nomad.start_and_take_snapshots()
        nomad.move_to(volume_groups[1], lun)
        site.api.VM.hard_shutdown(nomad.vm)
        nomad.delete(nomad.vm)


def test_offline_moves_on_local_and_shared_lvm(
    pool: SanPool, site: Site, volume_groups: list[Place], lun: Place
) -> None:
    with confined_nomad(pool, site, lun) as nomad:
        nomad.start_and_take_snapshots()
        nomad.make_offline_moves(*volume_groups)


def test_a_moved_raw_disk_shows_nothing_of_the_former_content_of_its_extents(
    site: Site, directories: list[Place], volume_groups: list[Place]
) -> None:
    size = 8 * MIB
    for content in (os.urandom(size), b"sparse".rjust(size // 2, b"\0").ljust(size, b"\0")):
        vdi = a_disk(site.api, directories[0].sr, virtual_size=str(size), sm_config={"type": "raw"})
        site.transfers.put("/import_raw_vdi/", content, vdi=vdi, format="raw")
        vdi = site.api.VDI.pool_migrate(vdi, volume_groups[1].sr, {})
        assert digest(site.transfers.get("/export_raw_vdi/", vdi=vdi)) == digest(content)
        site.api.VDI.destroy(vdi)
