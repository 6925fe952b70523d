"""The benchmarks' claim that no election occurs means something only if slow steps cause one."""

import asyncio
from contextlib import closing

import pytest

from bench.scale.cpu_meter import CpuMeter
from pool_master.shell.election.leadership import TAKEOVER_TIMEOUT_S
from vmpool.simulator.world.candidacy import INSTALLED_TIMES
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.processes import SimulationLoop, run_world


@pytest.mark.parametrize(
    ("step_s", "is_deposed"), [(TAKEOVER_TIMEOUT_S / 10, False), (3 * TAKEOVER_TIMEOUT_S, True)]
)
def test_a_long_step_costs_the_leadership(step_s: float, *, is_deposed: bool) -> None:
    used_s = [0.0]

    async def run(loop: SimulationLoop) -> None:
        cluster = Cluster(loop, 1, hosts=1, masters=3, lease_times=INSTALLED_TIMES)
        with closing(CpuMeter(cluster, lambda: used_s[-1])) as meter:
            meter.is_charging = True
            cluster.start_all()
            await asyncio.sleep(10)
            leader = cluster.leader
            assert leader is not None
            assert leader.process is not None
            term = leader.pool.term

            leader.process.call(lambda: used_s.append(step_s))
            await asyncio.sleep(20)

        assert max(meter.steps.longest_s.values()) == step_s
        assert any(node.pool.term > term for node in cluster.masters) == is_deposed

    run_world(run)
