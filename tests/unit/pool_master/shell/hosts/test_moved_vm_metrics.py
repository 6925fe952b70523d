"""The metrics of a period cover all hosts on which the VM has run during it."""

import random
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.metrics.archive import MetricsArchive
from pool_master.shell.hosts.queries import HostQueries
from shared.messaging.topics import Topics
from shared.protocol.codec import decode, encode
from shared.protocol.requests.metrics import Consolidation, ReadMetrics
from tests.support.facts import a_pool
from tests.support.spec import given
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

DAY_S: Final = 86_400
BEGIN_S: Final = 20_000 * DAY_S
NAMES: Final = ("cpu0", "vbd_xvda_iops_read", "vbd_xvda_read_latency")
# For each host: the seconds of the day's first hour in which it has the VM, and the VM's values.
STAYS: Final = ((range(5, 95, 5), (1.0, 90.0, 100.0)), (range(95, 905, 5), (0.0, 10.0, 300.0)))


def respond(archive: MetricsArchive, _subject: str, data: bytes) -> bytes:
    return encode(archive.read(decode(data, ReadMetrics)))


@pytest.mark.parametrize("step_s", [3_600, DAY_S])
@pytest.mark.parametrize(
    ("consolidation", "expected"),
    [
        (Consolidation.AVERAGE, (0.1, 18.0, 200.0)),
        (Consolidation.MIN, (0.0, 10.0, 100.0)),
        (Consolidation.MAX, (1.0, 90.0, 300.0)),
    ],
)
async def test_each_host_counts_for_as_long_as_it_had_the_vm(
    tmp_path: Path, step_s: int, consolidation: Consolidation, expected: tuple[float, ...]
) -> None:
    topics, broker = Topics("pool"), MemoryBroker(random.Random(0))
    hosts = [*given(*a_pool(2)).pool.hosts.values()]
    query = ReadMetrics(step_s=step_s, consolidation=consolidation)
    queries = HostQueries(MemoryBus(broker, "master"), topics)
    with ExitStack() as archives:
        for host, (times_s, values) in zip(hosts, STAYS, strict=True):
            archive = archives.enter_context(closing(MetricsArchive(tmp_path / host.uuid)))
            for at_s in times_s:
                archive.add(BEGIN_S + at_s, {"vm": dict(zip(NAMES, values, strict=True))})
            archive.add(BEGIN_S + DAY_S + 5, {})
            bus = MemoryBus(broker, host.uuid)
            await bus.serve(topics.requests(host.uuid), partial(respond, archive))
        alone = await queries.read_all_metrics([(hosts[0], query)])
        table = await queries.read_all_metrics((host, query) for host in hosts)
    assert [x.name for x in table.columns] == [x.name for x in alone.columns] == [*NAMES]
    assert [row.values for row in table.rows] == [pytest.approx(expected)]
