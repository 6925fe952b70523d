"""SRs on one file system or ZFS pool compete for its free space."""

from typing import Final

import pytest

from pool_master.core.log import storage_events as sev
from pool_master.core.maintenance.local_disks import CopyPlanner
from pool_master.core.rules.storage.space import unplanned_bytes
from pool_master.core.rules.storage.sr_choice import choose_srs
from shared.protocol.storage import DirectoryUsage, SharedSpace
from shared.xenapi.errors import SrFull
from shared.xenapi.refs import SrRef, derive_ref
from tests.support.facts import GIB, HOST_2, VM, a_pool, running, vm_started
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    SR,
    SR_UUID,
    VDI,
    an_sr,
    host_succeeded,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.migration.local_storage import THERE, apart

SECOND: Final = SrRef(derive_ref("second", "SR"))


def tank(free_gib: int, name: str = "tank") -> SharedSpace:
    return SharedSpace(name=name, free=free_gib * GIB)


def dataset(sr: SrRef, free_gib: int, space: SharedSpace) -> sev.SrMeasured:
    size = free_gib * GIB
    return sev.SrMeasured(sr=sr, physical_size=size, physical_utilisation=0, shared_space=space)


def two_disks(*measured: sev.SrMeasured) -> Example:
    """A VM with two disks of 10 GiB, and a second host with two SRs."""
    return apart(
        *an_sr(2, sr=SECOND),
        vdi_created(OTHER_VDI),
        vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1"),
        vm_started(incarnation=2),
        *(
            sev.VdiMeasured(vdi=x, virtual_size=50 * GIB, physical_utilisation=10 * GIB)
            for x in (VDI, OTHER_VDI)
        ),
        *measured,
    )


@pytest.mark.parametrize(
    ("first", "second", "fits"),
    [
        (tank(15), tank(15), False),
        (tank(18), tank(18), False),
        (tank(30), tank(30), True),
        (tank(15), tank(15, "other"), True),
        (SharedSpace(), SharedSpace(), True),
    ],
    ids=["one pool", "quotas beyond the pool", "quotas within it", "two pools", "reservations"],
)
def test_shared_space_is_planned_only_once(
    first: SharedSpace, second: SharedSpace, *, fits: bool
) -> None:
    pool = two_disks(dataset(THERE, 15, first), dataset(SECOND, 15, second)).pool
    disks = [pool.vdis[VDI], pool.vdis[OTHER_VDI]]
    if fits:
        assert {*choose_srs(pool, disks, HOST_2).values()} == {THERE, SECOND}
        assert CopyPlanner(pool, [SR]).add(VM, HOST_2).sizes.total() == 20 * GIB
    else:
        with pytest.raises(SrFull):
            choose_srs(pool, disks, HOST_2)


def test_a_measurement_applies_to_the_other_srs_of_only_that_host() -> None:
    example = two_disks(*(dataset(sr, 15, tank(15)) for sr in (SR, THERE, SECOND)))
    pool = example.and_given(dataset(THERE, 2, tank(2))).pool
    assert [unplanned_bytes(pool, pool.srs[sr], {}) for sr in (SR, SECOND)] == [15 * GIB, 2 * GIB]


def test_a_scan_records_the_shared_space() -> None:
    example = given(*a_pool(1), *an_sr(1)).when_called("SR.scan", SR).then_apply()
    host_succeeded(example, 1, shared_space=tank(7)).then_apply()
    assert example.pool.srs[SR].shared_space == tank(7)


def test_an_sr_without_guests_follows_the_reports_of_its_own_host() -> None:
    example = given(*a_pool(2), *an_sr(1), dataset(SR, 50, tank(90)))
    usage = DirectoryUsage(size=50 * GIB, used=0, sr_uuid=SR_UUID, shared_space=tank(60))
    example.when_host_reports(usage, number=2).then()
    example.when_host_reports(usage).then(dataset(SR, 50, tank(60)))
    example.when_host_reports(usage).then()


def test_a_dataset_shrinks_although_its_usage_stays_the_same() -> None:
    example = given(*a_pool(1), *an_sr(1), vdi_created(), *running(), vbd_created())
    usage = DirectoryUsage(size=GIB, used=0, images={example.pool.vdis[VDI].location: 0})
    example.when_host_reports(usage).then_apply()
    assert example.pool.srs[SR].physical_size == GIB


def test_an_sr_that_has_become_shared_follows_the_reports_about_its_guests() -> None:
    example = given(*a_pool(1), *an_sr(1, type="file"), dataset(SR, 1, tank(1)))
    example.when_called("SR.set_shared", SR, True).then_apply()
    example = example.and_given(vdi_created(), *running(), vbd_created())
    usage = DirectoryUsage(size=50 * GIB, used=0, images={example.pool.vdis[VDI].location: 0})
    example.when_host_reports(usage).then_apply()
    assert unplanned_bytes(example.pool, example.pool.srs[SR], {}) == 50 * GIB


def test_a_measurement_without_shared_space_replaces_one_with_it() -> None:
    by_older_release = sev.SrMeasured(sr=SR, physical_size=50 * GIB, physical_utilisation=0)
    pool = given(*a_pool(1), *an_sr(1), dataset(SR, 1, tank(1)), by_older_release).pool
    assert unplanned_bytes(pool, pool.srs[SR], {}) == 50 * GIB


def test_the_drift_of_a_large_pool_is_not_recorded_for_a_small_quota() -> None:
    example = given(*a_pool(1), *an_sr(1), dataset(SR, 10, tank(5_000)))
    usage = DirectoryUsage(size=10 * GIB, used=0, sr_uuid=SR_UUID, shared_space=tank(4_999))
    example.when_host_reports(usage).then()
