"""Starts and migrations of VMs whose disks a host must activate."""

from typing import Final

from pool_master.core.migration.hand_over import incoming_permits
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.storage.disk_configs import disk_configs
from shared.protocol.messages import CommitMigration, DomainState, MigrateDomain
from shared.protocol.storage import CreateDisks
from shared.storage.luns import CHAP_SECRET, CHAP_USER, SCSI_ID
from shared.storage.sr_types import LVM_ISCSI
from shared.xenapi.enums import PowerState, TaskStatus
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    domain_observation,
    running,
    task,
)
from tests.support.spec import Example, given, request_for
from tests.support.storage import SR_UUID, action_of, an_sr, vbd_created, vdi_created

MIGRATE: Final = request_for("VM.pool_migrate", vm=VM, host=HOST_2)
LUN: Final = {SCSI_ID: "36001405", CHAP_USER: "pool", CHAP_SECRET: "secret"}


def a_guest(sr_type: str = LVM_ISCSI) -> Example:
    created, *started = running()
    sr = an_sr(1, 2, type=sr_type, device_config=LUN)
    return given(*a_pool(2), *sr, vdi_created(), created, vbd_created(), *started)


def host_of(example: Example) -> str:
    ((host, _),) = plan_commands(example.pool, [task(1)])
    return host


def test_a_disk_on_a_lun_names_its_sr_without_the_login() -> None:
    (disk,) = disk_configs(a_guest().pool, VM, HOST)
    assert disk.storage is not None
    assert (disk.storage.sr_uuid, disk.storage.device_config) == (SR_UUID, {SCSI_ID: "36001405"})
    assert disk.source == f"{disk.storage.location}/{disk.location}"


def test_the_destination_activates_the_disks_before_the_guest_is_sent() -> None:
    example = a_guest().when(MIGRATE).then_apply()
    incoming = disk_configs(example.pool, VM, HOST_2)
    assert (host_of(example), action_of(example, 1)) == (
        HOST_2,
        CreateDisks(specs=(), incoming=incoming),
    )
    assert incoming_permits(example.pool, HOST_2, VM_UUID) == ()

    example.when_done(1).then_apply()
    assert (host_of(example), type(action_of(example, 1))) == (HOST, MigrateDomain)
    assert incoming_permits(example.pool, HOST_2, VM_UUID)

    example.when_done(1).then_apply()
    assert (host_of(example), action_of(example, 1)) == (HOST_2, CommitMigration())
    example.when_done(1, domain_observation(DomainState.RUNNING)).then_apply()
    assert example.pool.vms[VM].resident_on == HOST_2


def test_a_guest_with_files_is_sent_immediately() -> None:
    example = a_guest("nfs").when(MIGRATE).then_apply()
    assert (host_of(example), type(action_of(example, 1))) == (HOST, MigrateDomain)


def test_a_failed_activation_leaves_the_guest_running_on_its_source() -> None:
    example = a_guest().when(MIGRATE).then_apply()
    example.when_failed(1, "SR_BACKEND_FAILURE").then_apply()
    vm = example.pool.vms[VM]
    assert (vm.power_state, vm.resident_on) == (PowerState.RUNNING, HOST)
    assert example.pool.tasks[task(1)].status is TaskStatus.FAILURE


def test_a_migration_fails_if_its_source_is_declared_dead_during_the_activation() -> None:
    example = a_guest().when(MIGRATE).then_apply()
    example.when_lost(HOST).then_apply()
    example.when_done(1).then_apply()
    assert example.pool.tasks[task(1)].status is TaskStatus.FAILURE
    assert [stale.host for stale in example.pool.stale_domains.values()] == [HOST_2]
    example.when_called("VM.power_state_reset", VM).then_apply()
    assert example.pool.vms[VM].power_state is PowerState.HALTED
