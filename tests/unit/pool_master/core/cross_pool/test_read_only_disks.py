"""A running VM takes its read-only disks to another pool, which must never leave them empty."""

from typing import Any, Final

from msgspec.structs import replace

from pool_master.core.cross_pool.migrate_send import CROSS_POOL_CAPABILITY, Stage
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.reconciler.commands import plan_commands
from shared.protocol.migration import READ_ONLY_MIGRATION, MigrateDomain
from shared.protocol.storage import CreateDisks
from shared.xenapi.enums import VbdMode
from tests.support.facts import VM, host_described, task, vm_started
from tests.support.storage import OTHER_VBD, OTHER_VDI, VDI, vbd_created, vdi_created
from tests.unit.pool_master.core.cross_pool.two_pools import THERE, TICKET, TwoPools, resting

SEND: Final[tuple[Any, ...]] = (
    "VM.migrate_send",
    VM,
    TICKET,
    True,
    {VDI: THERE, OTHER_VDI: THERE},
    {},
    {},
    {},
)
OLD: Final = (STORAGE_MIGRATION_CAPABILITY, CROSS_POOL_CAPABILITY)


def with_seed(capabilities: tuple[str, ...] = (*OLD, READ_ONLY_MIGRATION)) -> TwoPools:
    seed = vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1", mode=VbdMode.RO)
    host = host_described(1, capabilities=capabilities)
    return TwoPools(resting(host, vdi_created(OTHER_VDI), seed, vm_started()))


def test_a_read_only_disk_is_copied_before_the_guest_is_sent() -> None:
    pools = with_seed().send(*SEND)
    pools.ask()
    assert pools.coming is not None
    ((_, create),) = plan_commands(pools.there.pool, [pools.coming.task])
    assert isinstance(create.action, CreateDisks)
    assert [bool(spec.source) for spec in create.action.specs] == [False, True]
    pools.host_there_works()
    pools.ask()
    ((_, send),) = plan_commands(pools.here.pool, [task(1)])
    assert isinstance(send.action, MigrateDomain)
    assert [disk.read_only for disk in send.action.disks] == [False, True]


def test_the_guest_stays_if_an_older_pool_has_not_copied_the_disk() -> None:
    pools = with_seed().send(*SEND)
    pools.ask()
    pools.host_there_works()
    response = pools.ask(is_answered=False)
    assert response is not None
    pools.hear(Stage.PREPARE, replace(response, copied_disks=0))
    assert pools.operation is None
    assert "update that pool" in pools.here.pool.tasks[task(1)].error_info[1]


def test_an_older_host_is_not_asked_to_send_a_read_only_disk() -> None:
    refusal = with_seed(OLD).here.when_called(*SEND).refusal
    assert refusal is not None
    assert "update that host" in refusal.parameters[0]
