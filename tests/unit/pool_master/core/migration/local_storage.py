"""Pools with disks and CDs that only one host can access."""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.migration.disk_migration import STORAGE_MIGRATION_CAPABILITY
from shared.xenapi.enums import VbdMode, VbdType
from shared.xenapi.refs import SrRef, derive_ref
from tests.support.facts import a_pool, host_described, vm_created, vm_started
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created

THERE: Final = SrRef(derive_ref("there", "SR"))
LIBRARY = SrRef(derive_ref("library", "SR"))
CD: dict[str, Any] = {"userdevice": "3", "type": VbdType.CD, "mode": VbdMode.RO}


def apart(*more: ev.Event) -> Example:
    """Two hosts with an SR of their own each, and a VM that runs on the first one with a disk there."""
    return given(
        *a_pool(),
        *(
            host_described(number, capabilities=(STORAGE_MIGRATION_CAPABILITY,))
            for number in (1, 2)
        ),
        *an_sr(1),
        *an_sr(2, sr=THERE, device_config={"location": "/srv/there"}),
        vdi_created(),
        vm_created(),
        vbd_created(),
        vm_started(),
        *more,
    )
