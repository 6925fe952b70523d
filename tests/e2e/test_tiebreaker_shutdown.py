"""A tiebreaker's machine service follows the shutdown of a pool with real processes."""

import asyncio
import signal
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

from tests.e2e.maintenance import target_of
from tests.support.cli import vmpool
from tests.support.pool import running_pool, until
from vmpool.client.pool_client import open_client
from vmpool.machine.jobs.shutdown import TiebreakerShutdown, call_in_thread


@pytest.mark.nightly
def test_a_tiebreaker_powers_off_after_the_last_host(tmp_path: Path) -> None:
    uuid, hosts_live = str(uuid4()), list[bool]()
    with running_pool(tmp_path, hosts=1) as pool, open_client(target_of(pool)) as client:
        (ref,), (host,) = client.call("pool.get_all"), client.call("host.get_all")
        metrics = client.call("host.get_metrics", host)
        client.call("pool.set_machines", ref, {uuid: {"name": "pi"}})
        client.call("host.disable", host)
        vmpool(pool, "xe", "pool-shutdown-machines")
        assert list(client.call("pool.get_machine_shutdowns", ref)) == [uuid]

        async def power_off() -> None:
            hosts_live.append(await call_in_thread(client, "host_metrics.get_live", metrics))

        def shut_down_host() -> None:
            until(lambda: not client.call("pool.get_machine_shutdowns", ref), what="it confirms")
            # A simulated host would boot again immediately after host.shutdown.
            pool.kill("host1", signal.SIGSTOP)

        async def run() -> None:
            tiebreaker = TiebreakerShutdown(partial(call_in_thread, client), uuid, power_off)
            async with asyncio.timeout(300):
                await asyncio.gather(tiebreaker.poll(), asyncio.to_thread(shut_down_host))

        asyncio.run(run())
        pool.kill("host1", signal.SIGCONT)
    assert hosts_live == [False]
