"""A CD does not tie a running VM to a host. It is ejected if the destination lacks it."""

from pool_master.core.maintenance.evacuation_plan import plan_evacuation
from pool_master.core.reconciler.commands import plan_commands
from shared.protocol.messages import AttachedDisk, MigrateDomain
from shared.protocol.storage import DiskConfig
from shared.xenapi.refs import NULL_VDI, VdiRef
from tests.support.facts import HOST, HOST_2, HOST_3, VM, a_pool, domain_observation, running, task
from tests.support.spec import Example, given
from tests.support.storage import (
    OTHER_VBD,
    OTHER_VDI,
    an_sr,
    vbd_created,
    vdi_created,
)
from tests.unit.pool_master.core.migration.local_storage import CD, LIBRARY


def installed(*hosts_with_library: int) -> Example:
    """A VM that runs on host 1 with a shared disk, and its installer in the drive."""
    created, started = running()
    return given(
        *a_pool(3),
        *an_sr(1, 2, 3),
        *an_sr(*hosts_with_library, sr=LIBRARY, type="iso", device_config={"location": "/isos"}),
        vdi_created(),
        vdi_created(OTHER_VDI, sr=LIBRARY),
        created,
        vbd_created(),
        vbd_created(OTHER_VBD, vdi=OTHER_VDI, **CD),
        started,
    )


def medium(example: Example) -> VdiRef:
    return example.pool.vbds[OTHER_VBD].config.VDI


def drives_emptied(example: Example) -> tuple[DiskConfig, ...]:
    ((_, command),) = plan_commands(example.pool, [task(1)])
    assert isinstance(command.action, MigrateDomain)
    return command.action.drives


def test_a_cd_that_only_its_host_has_is_ejected_when_the_vm_leaves() -> None:
    example = installed(1)
    assert plan_evacuation(example.pool, HOST).errors == {}
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_apply()
    (drive,) = drives_emptied(example)
    assert (drive.device, drive.source, drive.is_cdrom) == ("hdc", "", True)
    assert medium(example) == OTHER_VDI
    example.when_done(1).then_apply()
    example.when_done(1, domain_observation()).then_apply()
    assert (example.vm().resident_on, medium(example)) == (HOST_2, NULL_VDI)


def test_a_cd_that_the_destination_can_access_stays_in_the_drive() -> None:
    example = installed(1, 3)
    example.when_called("VM.pool_migrate", VM, HOST_3, {}).then_apply()
    assert drives_emptied(example) == ()
    example.when_done(1).then_apply()
    example.when_done(1, domain_observation()).then_apply()
    assert (example.vm().resident_on, medium(example)) == (HOST_3, OTHER_VDI)


def test_a_cd_stays_ejected_after_a_failed_migration() -> None:
    example = installed(1)
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_apply()
    disks = (AttachedDisk(device="vda", source="x"), AttachedDisk(device="hdc", source=""))
    example.when_failed(
        1, "VM_MIGRATE_FAILED", observation=domain_observation(disks=disks)
    ).then_apply()
    assert (example.vm().resident_on, medium(example)) == (HOST, NULL_VDI)
