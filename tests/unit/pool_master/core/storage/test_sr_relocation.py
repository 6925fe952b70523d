"""SR.relocate: no guest and no host uses the old location once any host can use the new one."""

from typing import Any, Final

import pytest

from pool_master.core.log import backup_events as bev
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBecameUnreachable
from pool_master.core.log.vtpm_events import VtpmCreated
from pool_master.core.reconciler.storage.luns import decide_plugs
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.storage.disk_configs import vtpm_storage
from shared.protocol.storage import ConfiguredStorage, DiskObservation
from shared.protocol.vtpm import VTPM
from shared.storage.drivers.directory import mount_point_of, share_config
from shared.xenapi.enums import BackupState
from shared.xenapi.refs import HostRef, SrRef, VtpmRef, derive, derive_ref
from tests.support.controllers import active_alerts, run_until_stable
from tests.support.facts import (
    GIB,
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    inventory,
    task,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, Outcome, given
from tests.support.storage import (
    SR,
    an_sr,
    disk_observation,
    host_succeeded,
    pbd_ref,
    vbd_created,
    vdi_created,
)

OLD, NEW = "nas1:/vms", "nas2:/export"
ISOS: Final = SrRef(derive_ref("isos", "SR"))
CAPABILITIES: Final = ("hvm", VTPM)
TPM: Final = VtpmCreated(vtpm=VtpmRef(derive_ref("tpm", "VTPM")), uuid=derive("tpm", "VTPM"), vm=VM)
IMAGE: Final = disk_observation(vdi_created().location)


def config(root: str, name: str = "storage") -> dict[str, str]:
    if root.startswith("/"):
        return {"location": f"{root}/{name}"}
    return share_config(root, f"{mount_point_of(root)}/{name}")


def report(example: Example, number: int, root: str, **more: Any) -> None:
    """Report the inventory of a host whose configuration has the shared storage `root`."""
    share = "" if root.startswith("/") else root
    storages = tuple(
        ConfiguredStorage(
            type=kind, location=config(root, name)["location"], shared=True, share=share
        )
        for kind, name in (("nfs", "storage"), ("iso", "iso"))
    )
    body = inventory(number, storages=storages, capabilities=CAPABILITIES, **more)
    example.when_host_reports(body, number=number).then_apply()


def installed(*events: ev.Event, root: str = OLD) -> Example:
    """Return the pool of `pool init --shared`, with two hosts, a VM and an unattached disk."""
    isos = an_sr(1, 2, sr=ISOS, type="iso", device_config=config(root, "iso"))
    example = given(*a_pool(2), *an_sr(1, 2, device_config=config(root)), *isos)
    for number in (1, 2):
        report(example, number, root)
    return example.and_given(vm_created(), vdi_created(), *events).skip_commands(100)


def relocate(example: Example, location: str = NEW, *more: object) -> Outcome:
    return example.when_called("SR.relocate", SR, {"location": location}, *more)


def finish(example: Example, *images: DiskObservation, number: int = 101) -> Example:
    while each := example.pool.in_flight(StorageOperationRecord).get(task(number)):
        assert not any(pbd.currently_attached for pbd in example.pool.pbds.values())
        host_succeeded(example, number, *images, host=1 if each.host == HOST else 2).then_apply()
    return example


def assert_at(example: Example, root: str) -> None:
    for pbd in example.pool.pbds.values():
        assert pbd.device_config == config(root, "storage" if pbd.SR == SR else "iso")


def plugging(example: Example) -> set[HostRef]:
    run_until_stable(example, decide_plugs)
    return {x.host for x in example.pool.in_flight(StorageOperationRecord).values()}


@pytest.mark.parametrize(
    ("old", "location", "new"), [(OLD, NEW, NEW), ("/mnt/a", "/mnt/b/storage", "/mnt/b")]
)
def test_the_iso_library_and_the_kernels_move_with_the_disks(
    old: str, location: str, new: str
) -> None:
    before, after = (config(root, "kernel/linux")["location"] for root in (old, new))
    kernel = ev.FieldSet(object_class="VM", ref=VM, field="PV_kernel", value=before)
    example = finish(relocate(installed(kernel, root=old), location).then_apply(), IMAGE)
    assert_at(example, new)
    assert example.vm().config.PV_kernel == after


@pytest.mark.parametrize("use", [vbd_created(), TPM])
@pytest.mark.parametrize("is_reachable", [True, False])
def test_a_guest_that_could_use_the_sr_prevents_the_call(
    use: ev.Event, *, is_reachable: bool
) -> None:
    example = installed(use, vm_started())
    if not is_reachable:
        example.and_given(HostBecameUnreachable(host=HOST, evidence="no lease"))
    assert "could still use" in str(relocate(example).refusal)


def test_nothing_uses_the_storage_during_the_operation() -> None:
    example = relocate(installed(TPM)).then_apply()
    assert example.when_called("VM.start", VM, False, False).refusal
    assert example.when_called("PBD.plug", pbd_ref(1, ISOS)).refusal
    report(example, 2, OLD, is_first=True)
    assert plugging(example) == {HOST}


@pytest.mark.parametrize(
    "image",
    [
        disk_observation("other.qcow2"),
        disk_observation(IMAGE.location, GIB // 2),
        DiskObservation(
            location=IMAGE.location, virtual_size=GIB, physical_utilisation=0, backing="gone.qcow2"
        ),
    ],
)
def test_an_incomplete_copy_is_refused_unless_that_is_allowed(image: DiskObservation) -> None:
    example = finish(relocate(installed()).then_apply(), image)
    assert IMAGE.location in example.pool.tasks[task(101)].error_info[1]
    assert_at(example, OLD)
    assert plugging(example) == {HOST, HOST_2}
    assert_at(finish(relocate(installed(), NEW, True).then_apply(), image), NEW)


def test_the_loss_of_a_host_restores_the_old_location() -> None:
    example = relocate(installed()).then_apply().when_lost(HOST).then_apply()
    assert_at(example, OLD)
    assert plugging(example) == {HOST_2}


def test_a_host_that_was_down_uses_nothing_until_it_has_the_new_configuration() -> None:
    example = installed(TPM, ev.HostDeclaredDead(host=HOST_2, evidence="no lease"))
    finish(relocate(example).then_apply(), IMAGE)
    report(example, 1, NEW, is_first=True)
    report(example, 2, OLD, is_first=True, host_epoch=1)
    assert plugging(example.after(200)) == {HOST}
    assert "agent.toml" in active_alerts(example, "PBD_PLUG_FAILED_ON_SERVER_START")[0].body
    assert "agent.toml" in str(example.when_called("PBD.plug", pbd_ref(2)).refusal)
    assert "relocated" in str(example.when_called("VM.start_on", VM, HOST_2, False, False).refusal)
    unusable = vtpm_storage(example.pool, example.vm(), HOST_2)
    assert unusable is not None
    assert not unusable.type

    report(example, 2, NEW, is_first=True, host_epoch=1)
    assert plugging(example) == {HOST, HOST_2}
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_apply()


def test_an_sr_can_move_back() -> None:
    example = installed()
    for number, root in ((201, NEW), (301, OLD)):
        finish(relocate(example.skip_commands(number - 1), root).then_apply(), IMAGE, number=number)
        for host in (1, 2):
            report(example, host, root)
    assert_at(example, OLD)
    assert plugging(example) == {HOST, HOST_2}


def test_the_current_location_is_refused_because_no_host_would_reconnect() -> None:
    assert "give that IP address" in str(relocate(installed(), OLD).refusal)


def test_another_spelling_of_the_current_share_is_refused_too() -> None:
    keys = {"server": "nas1", "serverpath": "/vms"}
    example = given(*a_pool(1, capabilities=CAPABILITIES), *an_sr(1, device_config=keys))
    assert "already has" in str(relocate(example, OLD).refusal)


@pytest.mark.parametrize(
    ("old", "location", "target", "moved"),
    [
        (OLD, NEW, f"{OLD}/backups", f"{NEW}/backups"),
        (OLD, NEW, f"{mount_point_of(OLD)}/backups", f"{NEW}/backups"),
        (OLD, "/mnt/b/storage", f"{OLD}/backups", "/mnt/b/backups"),
        ("/mnt/a", "/mnt/b/storage", "/mnt/a/storage/backups", "/mnt/b/storage/backups"),
        (OLD, NEW, f"{OLD}2/backups", f"{OLD}2/backups"),
    ],
)
def test_a_backup_store_moves_with_its_share_and_keeps_its_records(
    old: str, location: str, target: str, moved: str
) -> None:
    made = {"2026-12-24T02-00-00Z": BackupState.UNTESTED}
    example = installed(
        bev.BackupScheduleSet(schedule=BackupSchedule(target=target)),
        bev.VmBackupsReported(uuid=VM_UUID, schedule="", name_label="vm", backups=made),
        root=old,
    )
    finish(relocate(example, location).then_apply(), IMAGE)
    assert example.pool.record.schedules[""].settings.target == moved
    assert example.pool.vm_backups


def test_a_store_does_not_move_during_a_backup() -> None:
    example = installed(bev.BackupScheduleSet(schedule=BackupSchedule(target=f"{OLD}/backups")))
    example.when_called("VM_backup.run", []).then_apply()
    assert "a task uses it" in str(relocate(example).refusal)


def test_a_kernel_does_not_move_while_its_vm_is_suspended() -> None:
    path = config(OLD, "kernel/linux")["location"]
    suspended = ev.FieldSet(object_class="VM", ref=VM, field="power_state", value="Suspended")
    example = installed(suspended)
    assert relocate(example).refusal is None
    example.and_given(ev.FieldSet(object_class="VM", ref=VM, field="PV_kernel", value=path))
    assert "could not resume" in str(relocate(example).refusal)
