"""API methods of the class `crashdump`."""

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import operation
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Crashdump
from pool_master.core.storage.vdi import destroy as destroy_vdi
from shared.xenapi.enums import Role


@call(operation, role=Role.POOL_OPERATOR)
def destroy(pool: Pool, context: Context, self: Crashdump) -> list[ev.Event]:
    """Destroy a crash dump and its VDI."""
    # The crashdump record is deleted together with the VDI.
    return destroy_vdi(pool, context, pool.vdis[self.VDI])
