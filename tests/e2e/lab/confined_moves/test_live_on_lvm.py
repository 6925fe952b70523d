"""A confined guest moves between LVM SRs while it runs (I56)."""

from tests.e2e.lab.confined_moves.places import MARKS, confined_nomad
from tests.e2e.lab.nomads import Place, Site
from tests.support.linux.san_pool import SanPool

pytestmark = MARKS


def test_live_moves_on_local_and_shared_lvm(
    pool: SanPool, site: Site, volume_groups: list[Place], lun: Place
) -> None:
    with confined_nomad(pool, site, volume_groups[0]) as nomad:
        nomad.start_and_take_snapshots()
        nomad.move_to(volume_groups[1], lun)
        site.api.VM.hard_shutdown(nomad.vm)
        nomad.delete(nomad.vm)
