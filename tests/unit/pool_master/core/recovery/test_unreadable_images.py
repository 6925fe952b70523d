"""A restored pool keeps the images on which an image with an unknown chain may depend (I47)."""

import pytest

from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.core.rules.image_candidates import is_found
from pool_master.core.rules.storage import lineage
from pool_master.core.state.storage import Vdi
from shared.protocol.sr_marks import MarkKind, image_mark
from shared.protocol.storage import DiskObservation
from shared.xenapi.refs import derive
from tests.support.facts import GIB, VM
from tests.support.rewound_pool import RewoundPool
from tests.support.storage import OTHER_VDI, SR, VDI, vdi_created


def restore(pool: RewoundPool, *unreadable: str) -> None:
    """Restore the pool, and wait for its third scan, which accepts these unreadable images."""
    pool.unreadable = unreadable
    wait_for_scans(pool.restore())


def compare_again(pool: RewoundPool) -> None:
    pool.example.record(decide_pool_restore(pool.example.pool))
    for host in (1, 2):
        pool.report_inventory(host)
    wait_for_scans(pool.settle())


def wait_for_scans(pool: RewoundPool) -> None:
    for _ in range(2):
        pool.example.after(60)
        pool.settle()


def images(pool: RewoundPool) -> dict[str, Vdi]:
    return {x.location: x for x in pool.example.pool.vdis.values()}


def lost_chain(pool: RewoundPool) -> list[str]:
    return pool.chains(of=pool.lost)[0]


def refusal(pool: RewoundPool, method: str, *arguments: str) -> str:
    return str(pool.example.when_called(method, *arguments).refusal or "")


def destroy_leftovers(pool: RewoundPool) -> None:
    """Destroy each readable found disk, unless the pool refuses."""
    for vdi in filter(is_found, images(pool).values()):
        if vdi.location not in pool.unreadable and not refusal(pool, "VDI.destroy", vdi.ref):
            pool.call("VDI.destroy", vdi.ref)


def overlay_on(pool: RewoundPool, backing: str) -> str:
    name = f"{lineage.in_lineage(derive('extra', 'image'), pool.disk())}.qcow2"
    image = DiskObservation(
        location=name, virtual_size=GIB, physical_utilisation=0, backing=backing
    )
    pool.images[SR] = [image]
    return name


@pytest.mark.parametrize("is_running", [True, False])
def test_the_base_of_an_unreadable_disk_is_kept_until_a_scan_links_it(*, is_running: bool) -> None:
    pool = (RewoundPool().start() if is_running else RewoundPool()).back_up()
    pool.snapshot()
    top, base = lost_chain(pool)
    restore(pool, top)
    destroy_leftovers(pool)
    assert base in images(pool)
    assert any(top in x and "vmpool sr scan" in x for x in pool.report("decision"))
    assert not any(map(pool.report, ("waiting", "leftover")))
    # when: the image has been repaired
    pool.unreadable = ()
    pool.call("SR.scan", SR)
    # then
    assert pool.chains() == [[top, base]]
    assert not any(x.is_unverified for x in images(pool).values())


def test_the_base_of_an_unreadable_clone_is_not_merged() -> None:
    pool = RewoundPool().back_up().call("VM.clone", VM, "clone")
    (clone,) = (ref for ref in pool.example.guests if ref != VM)
    ((top, base),) = pool.chains(clone)
    restore(pool, top)
    assert pool.start().chains()[0][1:] == [base]
    # when: a person destroys the clone's disk
    pool.call("VDI.destroy", images(pool)[top].ref)
    # then
    assert base not in images(pool)
    assert not pool.report("decision")


def test_the_base_of_an_unreadable_base_is_kept() -> None:
    pool = RewoundPool().start().back_up()
    pool.snapshot()
    pool.call("VM.hard_shutdown", VM).start().snapshot()
    top, middle, base = lost_chain(pool)
    restore(pool, middle)
    destroy_leftovers(pool)
    assert {top, middle, base} <= images(pool).keys()


def test_a_disk_does_not_adopt_the_base_of_its_unreadable_image() -> None:
    pool = RewoundPool().back_up()
    base = overlay_on(pool, "")
    restore(pool, top := pool.disk().location)
    assert pool.disk().location == top
    assert not any("If it was deleted" in x for x in pool.report("decision"))
    assert "may be the base" in refusal(pool, "VDI.choose_image", VDI, images(pool)[base].ref)
    assert not refusal(pool, "VDI.destroy", VDI)


def test_a_disk_cannot_continue_below_its_unreadable_overlay_until_that_is_destroyed() -> None:
    pool = RewoundPool().back_up()
    top = overlay_on(pool, base := pool.disk().location)
    restore(pool, top)
    assert pool.disk().is_unverified
    overlay = images(pool)[top]
    assert f"vmpool vdi destroy {overlay.uuid}" in refusal(pool, "VDI.choose_image", VDI, VDI)
    pool.call("VDI.destroy", overlay.ref)
    if pool.disk().is_unverified:
        pool.call("VDI.choose_image", VDI, VDI)
    assert pool.start().chains() == [[base]]


def test_an_unreadable_image_can_be_chosen_only_after_a_new_comparison() -> None:
    pool = RewoundPool().back_up()
    top = overlay_on(pool, base := pool.disk().location)
    restore(pool, top)
    for pool.unreadable in ((top,), ()):
        pool.call("SR.scan", SR)
        assert "pool-declare-rewound" in refusal(
            pool, "VDI.choose_image", VDI, images(pool)[top].ref
        )
    compare_again(pool)
    pool.call("VDI.choose_image", VDI, images(pool)[top].ref)
    assert pool.start().chains()[0][0] == top
    assert base not in {x.location for x in images(pool).values() if x.managed}


@pytest.mark.parametrize("is_running", [True, False])
def test_an_image_that_stays_unreadable_can_be_destroyed_unless_a_guest_has_it(
    *, is_running: bool
) -> None:
    pool = RewoundPool().start().back_up()
    pool.snapshot()
    if not is_running:
        pool.call("VM.hard_shutdown", VM)
    restore(pool, top := lost_chain(pool)[0])
    for _ in range(2):
        assert bool(refusal(pool, "VDI.destroy", images(pool)[top].ref)) == is_running
        compare_again(pool)


def test_the_overlay_of_an_interrupted_snapshot_cannot_be_chosen() -> None:
    pool = RewoundPool(vdi_created(OTHER_VDI)).start().back_up().call("VDI.destroy", OTHER_VDI)
    overlay = overlay_on(pool, pool.disk().location)
    pool.restore()
    assert "base image" in refusal(pool, "VDI.choose_image", OTHER_VDI, images(pool)[overlay].ref)


def test_an_incomplete_image_without_a_base_can_be_chosen() -> None:
    pool = RewoundPool().back_up()
    name = overlay_on(pool, "")
    pool.marks[SR] = [image_mark(MarkKind.IMPORT, name)]
    pool.restore().call("VDI.choose_image", VDI, images(pool)[name].ref)
    assert pool.start().chains() == [[name]]
