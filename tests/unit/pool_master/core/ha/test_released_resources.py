"""Storage that a restart does not need, such as a memory image, ties no protected VM to a host."""

import pytest

from pool_master.core.ha.planner import guest_of
from pool_master.core.log import events as ev
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from shared.xenapi.errors import HaConstraintViolationSrNotShared
from shared.xenapi.refs import SrRef, derive_ref
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    VM,
    a_pool,
    host_described,
    running,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given
from tests.support.storage import OTHER_VBD, OTHER_VDI, SR, VDI, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.ha.reservations import refusal, tolerating
from tests.unit.pool_master.core.ha.restarts import ENABLED, PROTECTED
from tests.unit.pool_master.core.migration.local_storage import CD, LIBRARY, THERE
from tests.unit.pool_master.core.storage.suspend_images import saved

IMAGES = SrRef(derive_ref("images", "SR"))


def disk_on(*hosts: int) -> list[ev.Event]:
    return [*an_sr(*hosts), vdi_created(), vbd_created()] if hosts else []


def suspended(*, image: tuple[int, ...], disk: tuple[int, ...]) -> Example:
    """A protected VM whose memory image and disk are accessible to these of three hosts."""
    created, started = running(**PROTECTED, suspend_SR=IMAGES)
    example = given(*a_pool(3), *an_sr(*image, sr=IMAGES), created, *disk_on(*disk), started)
    saved(example.when_called("VM.suspend", VM).then_apply()).then_apply()
    return example.and_given(ENABLED, tolerating(2))


def halted_with_local_cd() -> Example:
    """A VM with the restart priority `restart`, a shared disk, and a CD that only host 1 has."""
    return given(
        *a_pool(3),
        *an_sr(1, sr=LIBRARY, type="iso"),
        vdi_created(OTHER_VDI, sr=LIBRARY),
        vm_created(ha_restart_priority="restart"),
        *disk_on(1, 2, 3),
        vbd_created(OTHER_VBD, vdi=OTHER_VDI, **CD),
        ENABLED,
        tolerating(1),
    )


@pytest.mark.parametrize("image", [(1,), (1, 2)], ids=["local", "partly shared"])
@pytest.mark.parametrize("disk", [(1, 2, 3), ()], ids=["shared disk", "no disk"])
@pytest.mark.parametrize(
    "call", [("VM.resume", VM), ("VM.resume_on", VM, HOST)], ids=lambda x: x[0]
)
def test_a_protected_vm_resumes_from_an_image_that_other_hosts_lack(
    image: tuple[int, ...], disk: tuple[int, ...], call: tuple[str, ...]
) -> None:
    assert refusal(suspended(image=image, disk=disk), *call, *(False, True)) == ""


def test_a_local_disk_in_the_sr_of_the_image_still_prevents_the_resume() -> None:
    example = suspended(image=(1,), disk=())
    example.and_given(vdi_created(sr=IMAGES), vbd_created())
    assert (
        refusal(example, "VM.resume", VM, *(False, True)) == HaConstraintViolationSrNotShared.code
    )


def test_only_the_disks_of_a_suspended_vm_decide_whether_it_is_agile() -> None:
    suspended(image=(1,), disk=(1, 2, 3)).answer("VM.assert_agile", VM)
    with pytest.raises(HaConstraintViolationSrNotShared, match=SR):
        suspended(image=(1,), disk=(1, 2)).answer("VM.assert_agile", VM)


def test_a_protected_vm_starts_with_a_cd_that_a_failover_would_eject() -> None:
    assert refusal(halted_with_local_cd(), "VM.start", VM, *(False, False)) == ""


def test_the_cd_is_needed_until_the_vm_has_a_host() -> None:
    example = halted_with_local_cd()
    example.and_given(ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True))
    assert guest_of(example.pool, example.vm()).may_boot_on == {HOST}
    example.when_called("VM.start", VM, *(False, False)).then_apply()
    assert guest_of(example.pool, example.vm()).may_boot_on == {HOST, HOST_2, HOST_3}


def test_a_cd_that_the_migration_ejects_does_not_prevent_an_evacuation() -> None:
    example = halted_with_local_cd().and_given(
        ev.FieldSet(object_class="VM", ref=VM, field="ha_always_run", value=True), vm_started()
    )
    assert refusal(example, "host.evacuate", HOST) == ""


@pytest.mark.parametrize("target", [(1, 2, 3), (2,)], ids=["shared", "local"])
def test_a_local_disk_that_the_migration_moves_does_not_prevent_it(target: tuple[int, ...]) -> None:
    hosts = (host_described(n, capabilities=(STORAGE_MIGRATION_CAPABILITY,)) for n in (1, 2, 3))
    created, started = running(**PROTECTED)
    example = given(*a_pool(3), *hosts, *an_sr(*target, sr=THERE), created, *disk_on(1), started)
    example.and_given(ENABLED, tolerating(2))
    destination = ({"host": HOST_2}, True, {VDI: THERE}, *[dict[str, str]()] * 3)
    assert refusal(example, "VM.migrate_send", VM, *destination) == ""


@pytest.mark.parametrize("method", ["VM.migrate_send", "VDI.pool_migrate"])
def test_a_move_from_shared_to_local_storage_is_refused(method: str) -> None:
    hosts = (host_described(n, capabilities=(STORAGE_MIGRATION_CAPABILITY,)) for n in (1, 2, 3))
    created, started = running(**PROTECTED)
    example = given(*a_pool(3), *hosts, *an_sr(1, sr=THERE), created, *disk_on(1, 2, 3), started)
    example.and_given(ENABLED, tolerating(1))
    arguments: dict[str, tuple[object, ...]] = {
        "VM.migrate_send": (VM, {"host": HOST}, True, {VDI: THERE}, {}, {}, {}),
        "VDI.pool_migrate": (VDI, THERE, {}),
    }
    assert refusal(example, method, *arguments[method]) == HaConstraintViolationSrNotShared.code


def test_a_cd_in_the_library_of_another_live_host_is_needed_for_a_restart() -> None:
    created, started = running(**PROTECTED)
    library = (*an_sr(2, sr=LIBRARY, type="iso"), vdi_created(OTHER_VDI, sr=LIBRARY))
    example = given(*a_pool(3), *library, created, started, ENABLED)
    example.and_given(vbd_created(OTHER_VBD, vdi=OTHER_VDI, **CD))
    assert guest_of(example.pool, example.vm()).may_boot_on == {HOST_2}
