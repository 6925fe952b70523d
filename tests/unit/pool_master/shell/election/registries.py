"""The registries of several masters on one in-memory key-value store."""

import random
from collections.abc import Awaitable, Callable

from pool_master.shell.election.registry import MasterEntry, MasterRegistry
from shared.messaging.topics import Topics
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue
from vmpool.simulator.world.virtual_time import run_virtual

BUCKET = Topics("sim").leader_bucket


def on_one_key(story: Callable[[Callable[[str, int], MasterRegistry]], Awaitable[None]]) -> None:
    """Tell a story with rosters of masters, by name and format."""

    async def tell() -> None:
        broker = MemoryBroker(random.Random(1))
        broker.ensure_streams(Topics("sim"))

        def master_registry(name: str, reads: int) -> MasterRegistry:
            key = MemoryKeyValue(MemoryBus(broker, name), BUCKET, "masters")
            return MasterRegistry(key, MasterEntry(name=name, address=name, reads=reads))

        await story(master_registry)

    run_virtual(tell())
