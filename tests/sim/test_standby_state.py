"""A standby has its indexes ready for a takeover, and retains no state from an earlier term."""

import asyncio
import gc
import weakref

import pytest

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.state.pool import Pool
from pool_master.shell.leader import reconcile_loop
from pool_master.shell.leader.master import WARM_INTERVAL_S
from pool_master.shell.leader.reconcile_loop import Controller
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.processes import SimulationLoop, run_world


async def start_masters(loop: SimulationLoop) -> Cluster:
    cluster = Cluster(loop, 1, hosts=0, masters=3)
    cluster.start_all()
    await asyncio.sleep(10)
    return cluster


def test_every_master_runs_the_controllers_on_its_state(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: set[int] = set()

    def decide(pool: Pool, _context: Context) -> list[Event]:
        seen.add(id(pool))
        return []

    async def main(loop: SimulationLoop) -> None:
        cluster = await start_masters(loop)
        await asyncio.sleep(WARM_INTERVAL_S)
        assert {id(node.pool) for node in cluster.masters} <= seen

    monkeypatch.setattr(reconcile_loop, "CONTROLLERS", [Controller("test", decide)])
    run_world(main)


def test_the_state_of_a_term_can_be_collected_after_it() -> None:
    async def main(loop: SimulationLoop) -> None:
        cluster = await start_masters(loop)
        node = cluster.leader
        assert node is not None
        assert node.master is not None
        old_cache = weakref.ref(node.pool.cache)
        node.master.step_down("*")
        await asyncio.sleep(10)
        gc.collect()
        assert cluster.leader is not node
        assert old_cache() is None

    run_world(main)
