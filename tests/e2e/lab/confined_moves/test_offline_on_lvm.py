"""A confined VM moves between LVM SRs while it does not run (I56)."""

from tests.e2e.lab.confined_moves.places import MARKS, confined_nomad
from tests.e2e.lab.nomads import Place, Site
from tests.support.linux.san_pool import SanPool

pytestmark = MARKS


def test_offline_moves_on_local_and_shared_lvm(
    pool: SanPool, site: Site, volume_groups: list[Place], lun: Place
) -> None:
    with confined_nomad(pool, site, lun) as nomad:
        nomad.start_and_take_snapshots()
        nomad.make_offline_moves(*volume_groups)
        nomad.delete(nomad.vm)
