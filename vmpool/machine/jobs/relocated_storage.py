"""Updates the plan's shared storage after SR.relocate, so that all agents follow.

See docs/design/storage.md#relocation.
"""

import asyncio
from typing import Final

from shared.process.periodic_jobs import periodic
from shared.storage.drivers.directory import LOCATION
from shared.storage.sr_types import NFS, type_named
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient
from vmpool.machine.config.plan import DeployError, with_relocated_storage
from vmpool.machine.joining.plan_store import PlanStore

POLL_INTERVAL_S: Final = 5.0
STANDBY_POLL_INTERVAL_S: Final = 15.0
_SUBDIRECTORY: Final = "/storage"


@periodic("relocated storage", every_s=POLL_INTERVAL_S, expected=(DeployError, OSError))
async def follow_storage_periodically(client: PoolClient, store: PlanStore) -> float | None:
    """Call `follow_storage`. Return a longer delay if the client's master is not the leader."""
    try:
        await asyncio.to_thread(follow_storage, client, store)
    except ClientError:
        return STANDBY_POLL_INTERVAL_S
    return None


def follow_storage(client: PoolClient, store: PlanStore) -> None:
    """Store the new location of the plan's shared storage, if the pool has relocated it."""
    if not (directory := store.read().shared_directory):
        return
    (pool,) = client.call("pool.get_all")
    old = directory + _SUBDIRECTORY
    new = client.call("pool.get_relocated_directories", pool).get(old, old)
    if new == old:
        return
    configs = (pbd["device_config"] for pbd in client.call("PBD.get_all_records").values())
    if config := next((each for each in configs if each.get(LOCATION) == new), None):
        location = type_named(NFS).parse(config).share or new.removesuffix(_SUBDIRECTORY)
        store.change(lambda plan: with_relocated_storage(plan, directory, location))
