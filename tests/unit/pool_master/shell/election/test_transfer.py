"""A leadership transfer interrupts relayed connections only on request."""

import asyncio
import random
from collections.abc import Callable

import pytest

from pool_master.core.api.pool import StepDownMaster
from pool_master.core.log.hash_chain import FIRST_FORMAT
from pool_master.core.state.pool import Pool
from pool_master.shell.election.leadership import ANY_OTHER_MASTER, LeaderKey
from pool_master.shell.election.registry import ANNOUNCE_INTERVAL_S, MasterRegistry
from pool_master.shell.election.transfer import TRANSFER_DRAIN_TIMEOUT_S, LeadershipTransfer
from shared.messaging.topics import Topics
from shared.xenapi.errors import HaAbortNewMaster
from tests.unit.pool_master.shell.election.registries import on_one_key
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

SUCCESSOR = LeaderKey(master="other", address="other", process="")


def test_callers_learn_which_transfers_pass_through_the_leader() -> None:
    async def story(master_registry: Callable[[str, int], MasterRegistry]) -> None:
        registry, other = (
            master_registry("one", FIRST_FORMAT),
            master_registry("other", FIRST_FORMAT),
        )
        telling = [asyncio.create_task(each.run()) for each in (registry, other)]
        await asyncio.sleep(3 * ANNOUNCE_INTERVAL_S)
        passing, given_to = ["PUT /import by alice"], list[str]()
        transfer = LeadershipTransfer(
            registry,
            lambda: SUCCESSOR if given_to else None,
            given_to.append,
            bus=MemoryBus(MemoryBroker(random.Random(1)), "one"),
            topics=Topics("sim"),
            grace_s=float,
            transfers=lambda: passing,
        )

        async def step_down(*, interrupt_transfers: bool = False) -> None:
            request = StepDownMaster(interrupt_transfers=interrupt_transfers)
            await transfer.handle_call("pool.step_down_master", request, Pool())

        with pytest.raises(HaAbortNewMaster, match="PUT /import by alice"):
            await step_down()
        assert given_to == []
        await step_down(interrupt_transfers=True)
        waiting = asyncio.create_task(step_down())
        await asyncio.sleep(TRANSFER_DRAIN_TIMEOUT_S / 2)
        assert given_to == [ANY_OTHER_MASTER]
        passing.clear()
        await waiting
        assert given_to == [ANY_OTHER_MASTER] * 2
        for task in telling:
            task.cancel()

    on_one_key(story)
