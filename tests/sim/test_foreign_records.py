"""Stream records that no master wrote do not harm the pool, and are reported."""

from collections.abc import Callable, Iterator

import pytest

from vmpool.simulator.runs.stepped import SteppedWorld
from vmpool.simulator.world.cluster import MasterNode

FOREIGN = b'{"type":"io.nats.jetstream.api.v1.stream_info_response"}'


@pytest.fixture
def world() -> Iterator[SteppedWorld]:
    world = SteppedWorld()
    yield world
    world.close()


def within(world: SteppedWorld, work: Callable[..., object], *arguments: object) -> None:
    """Do something at the world's own time."""

    async def do() -> None:
        work(*arguments)

    world.loop.run_until_complete(do())


def plant(world: SteppedWorld, count: int = 1) -> None:
    for _ in range(count):
        within(world, world.cluster.broker.store, world.cluster.topics.log, FOREIGN)


def alerts(master: MasterNode) -> list[str]:
    return [
        alert.body for alert in master.pool.alerts.values() if alert.name == "LOG_FOREIGN_RECORD"
    ]


def test_leader_continues_after_foreign_records_and_reports_them(
    world: SteppedWorld,
) -> None:
    leader = world.cluster.leader
    assert leader is not None
    term = leader.pool.term
    plant(world, 3)
    world.call("VM.start", 0, False, False)
    world.wait(10)

    assert world.recover() == []
    assert world.problems() == []
    assert world.cluster.leader is leader
    assert leader.pool.term == term
    (body,) = alerts(leader)
    assert "3 (record" in body
    assert "stream_info_response" in body


def test_new_leader_skips_foreign_records_and_repeats_no_alert(
    world: SteppedWorld,
) -> None:
    first = world.cluster.leader
    assert first is not None
    plant(world)
    world.wait(10)
    plant(world)
    within(world, world.cluster.kill_master, first)
    world.wait(20)
    within(world, world.cluster.start_master, first)
    world.call("VM.start", 0, False, False)

    assert world.recover() == []
    assert world.problems() == []
    second = world.cluster.leader
    assert second is not None
    assert len(alerts(second)) == 2  # one for each
