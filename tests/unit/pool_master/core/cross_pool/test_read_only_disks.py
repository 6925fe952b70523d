"""A running VM takes its read-only disks to another pool, which must never leave them empty."""

from typing import Any, Final

from pool_master.core.cross_pool.migrate_send import CROSS_POOL_CAPABILITY
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from pool_master.core.reconciler.commands import plan_commands
from shared.protocol.migration import MigrateDomain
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
CAPABILITIES: Final = (STORAGE_MIGRATION_CAPABILITY, CROSS_POOL_CAPABILITY)


def with_seed() -> TwoPools:
    seed = vbd_created(OTHER_VBD, vdi=OTHER_VDI, userdevice="1", mode=VbdMode.RO)
    host = host_described(1, capabilities=CAPABILITIES)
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
