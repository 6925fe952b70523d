"""A confined VM moves between directories, and a raw disk moves from there to LVM (I56)."""

import os

from tests.e2e.lab.confined_moves.places import MARKS, confined_nomad, create_local_sr
from tests.e2e.lab.nomads import Place, Site
from tests.e2e.sdk.devices import MIB, a_disk
from tests.support.lab.backups import digest
from tests.support.linux.san_pool import SanPool

pytestmark = MARKS


def test_each_move_in_directories(pool: SanPool, site: Site, directories: list[Place]) -> None:
    other = create_local_sr(pool, pool.san.hosts[1], "file", location="/srv/further")
    with confined_nomad(pool, site, directories[0]) as nomad:
        nomad.make_each_move(directories[1], other.sr)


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
