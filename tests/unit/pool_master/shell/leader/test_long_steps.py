"""The master's own work yields to the event loop, and stalls of the loop are reported."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from itertools import pairwise
from typing import Final, cast

import pytest
from prometheus_client import generate_latest

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.rules.alerts import active_alerts
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import encode_pool
from pool_master.shell.audit import past_state
from pool_master.shell.audit.past_state import PoolHistory
from pool_master.shell.election.leadership import TAKEOVER_TIMEOUT_S
from pool_master.shell.leader import reconcile_loop
from pool_master.shell.leader.loop_lag import WINDOW_S, LoopLag
from pool_master.shell.leader.reconcile_loop import Controller, ReconcileLoop
from pool_master.shell.log import follower
from pool_master.shell.log.follower import SLICE_EVENTS, Follower
from pool_master.shell.log.replica import LogReplica, Savepoint
from pool_master.shell.log.writer import Proposal, Writer
from pool_master.shell.metrics import prometheus
from pool_master.shell.process.metrics import Metrics
from shared.alerts import catalog
from shared.limits.quotas import ServerBusy
from shared.process.background import in_background
from shared.process.event_loop import loop_time
from shared.protocol.codec import EPOCH
from shared.protocol.requests.metrics import Column, MetricRows, Row
from tests.integration.log.followers import records_of
from tests.support.facts import POOL, a_pool
from tests.support.spec import given
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.memory.replica import MemoryLogReplica, MemoryReplicaDisk
from vmpool.simulator.world.virtual_time import VirtualTimeLoop, virtual

STEP_S_MAX: Final = TAKEOVER_TIMEOUT_S / 10
TOUCH: Final = ev.ObjectTouched(object_class="pool", ref=POOL)


def block(seconds: float) -> None:
    """Let virtual time pass without yielding."""
    loop = cast("VirtualTimeLoop", asyncio.get_running_loop())
    loop._now_s += seconds


async def increases(work: Awaitable[object], reading: Callable[[], float]) -> list[float]:
    """Return how much `reading` has increased in each iteration of the loop during `work`."""
    task, readings = asyncio.ensure_future(work), [reading()]
    while not task.done():
        await asyncio.sleep(0)
        readings.append(reading())
    await task
    return [after - before for before, after in pairwise(readings)]


@asynccontextmanager
async def a_writer() -> AsyncIterator[Writer]:
    example, start = given(*a_pool(1)), loop_time()
    writer = Writer(
        MemoryLog(MemoryRecords()),
        example.pool,
        EMPTY_TAIL,
        term=1,
        wall_clock_us=lambda: example.now_us + int((loop_time() - start) * 1_000_000),
    )
    async with in_background(writer.run):
        yield writer


@pytest.mark.parametrize("events", [[], [TOUCH]], ids=["without events", "with events"])
@virtual
async def test_many_slow_proposals_are_decided_in_order_and_in_short_steps(
    events: list[ev.Event],
) -> None:
    decided: list[int] = []

    def proposal(number: int) -> Proposal:
        def decide(_pool: Pool) -> list[ev.Event]:
            block(0.02)
            decided.append(number)
            return events

        return Proposal.from_context(writer.context(str(number), "test"), decide)

    async with a_writer() as writer:
        done = asyncio.gather(*(writer.enqueue(proposal(number)) for number in range(100)))
        assert max(await increases(done, loop_time)) < STEP_S_MAX
    assert decided == list(range(100))


@virtual
async def test_a_round_of_slow_controllers_runs_in_short_steps() -> None:
    has_ended, calls = asyncio.Event(), list[str]()

    def decide(_pool: Pool, context: Context) -> list[ev.Event]:
        block(0.1)
        calls.append(context.label)
        if len(calls) == 10:
            has_ended.set()
        return []

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            reconcile_loop, "CONTROLLERS", [Controller(str(x), decide) for x in range(10)]
        )
        async with a_writer() as writer, in_background(ReconcileLoop(writer).run):
            assert max(await increases(has_ended.wait(), loop_time)) < STEP_S_MAX


@virtual
async def test_a_controller_is_prepared_in_short_steps_and_decides_despite_an_error() -> None:
    has_decided = asyncio.Event()

    def prepare(_pool: Pool) -> Iterator[None]:
        for _ in range(10):
            block(0.1)
            yield
        raise OverflowError

    def decide(_pool: Pool, _context: Context) -> list[ev.Event]:
        has_decided.set()
        return []

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reconcile_loop, "CONTROLLERS", [Controller("test", decide, prepare=prepare)])
        async with a_writer() as writer, in_background(ReconcileLoop(writer).run):
            assert 0 < max(await increases(has_decided.wait(), loop_time)) < STEP_S_MAX


@pytest.mark.parametrize("is_overtaken", [False, True])
@virtual
async def test_a_controller_decides_again_only_if_the_pool_has_changed(
    *, is_overtaken: bool
) -> None:
    sequences: list[int] = []

    def decide(pool: Pool, _context: Context) -> list[ev.Event]:
        sequences.append(pool.sequence)
        return [TOUCH]

    async with a_writer() as writer:
        before = writer.pool.sequence
        if is_overtaken:
            writer.enqueue(Proposal.from_context(writer.context("other", ""), lambda _: [TOUCH]))
        await ReconcileLoop(writer)._run_controller(Controller("test", decide), before)
        assert sequences == ([before, before + 1] if is_overtaken else [before])
        assert writer.pool.sequence == sequences[-1] + 1


@virtual
async def test_a_decision_waits_a_few_rounds_for_a_preparation_that_is_not_overtaken() -> None:
    calls, has_decided = list[str](), asyncio.Event()
    flood = [TOUCH] * (reconcile_loop.UNPREPARED_EVENTS_MAX + 1)

    def prepare(_pool: Pool) -> Iterator[None]:
        calls.append("prepare")
        done = writer.enqueue(Proposal.from_context(writer.context("x", ""), lambda _: [*flood]))
        while not done.done():
            block(0.01)
            yield

    def decide(_pool: Pool, _context: Context) -> list[ev.Event]:
        has_decided.set()
        return []

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reconcile_loop, "CONTROLLERS", [Controller("test", decide, prepare=prepare)])
        async with a_writer() as writer, in_background(ReconcileLoop(writer).run):
            await asyncio.wait_for(has_decided.wait(), 60)
    assert len(calls) == reconcile_loop.POSTPONED_ROUNDS_MAX + 1


@virtual
async def test_the_log_is_applied_in_short_steps() -> None:
    records = records_of(given(*a_pool(1), *[TOUCH] * 4 * SLICE_EVENTS))
    replica = cast("LogReplica", MemoryLogReplica(MemoryReplicaDisk()))
    standby = Follower(MemoryLog(MemoryRecords(records)), replica)
    for work in (standby.catch_up, standby.load_replica):
        assert max(await increases(work(), lambda: standby.pool.sequence)) == SLICE_EVENTS
        await standby.flush_all()
    assert standby.tail.position == len(records)


@virtual
async def test_a_past_state_is_loaded_in_slices_and_expires() -> None:
    example = given(*a_pool(3))
    replica = cast("LogReplica", MemoryLogReplica(MemoryReplicaDisk()))
    master = Follower(MemoryLog(MemoryRecords(records_of(example))), replica)
    await master.load()
    await master.save_savepoint()
    history, position = PoolHistory(replica), master.tail.position
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(follower, "SLICE_SAVEPOINT_ROWS", 1)
        steps = await increases(history.query_at(position, id), loop_time)
    assert len(steps) > len(example.pool.stamps)
    await history.expire()
    assert history._pool.hosts, "the state was used since the previous call"
    await history.expire()
    assert not history._pool.hosts
    assert await history.query_at(position, encode_pool) == encode_pool(example.pool)


@pytest.mark.parametrize("is_optional", [False, True])
@virtual
async def test_a_query_waits_for_the_past_state_for_a_limited_time(*, is_optional: bool) -> None:
    history, began = PoolHistory(cast("LogReplica", None)), loop_time()
    async with history.state_at(0), asyncio.timeout(2 * past_state.WAIT_TIMEOUT_S):
        await history.expire()
        with pytest.raises(ServerBusy):
            await history.state_at(0, is_optional=is_optional).__aenter__()
    assert (loop_time() - began < past_state.WAIT_TIMEOUT_S / 2) == is_optional
    assert await history.query_at(0, lambda pool: pool.sequence) == 0


@virtual
async def test_a_past_state_reads_only_what_it_uses() -> None:
    records = records_of(given(*a_pool(3)))
    replica = cast("LogReplica", MemoryLogReplica(MemoryReplicaDisk()))
    await (master := Follower(MemoryLog(MemoryRecords(records)), replica)).load()
    await master.flush_all()
    await replica.save_savepoint(Savepoint(position=1, sequence=1, schema=0, data=b""))
    history, latest, read = PoolHistory(replica), replica.latest_savepoint, list[object]()

    async def counting(**arguments: int) -> Savepoint | None:
        read.append(found := await latest(**arguments))
        return found

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replica, "latest_savepoint", counting)
        patch.setattr(past_state, "OPTIONAL_RECORDS_MAX", 0)
        await history.query_at(len(records), id)
        with pytest.raises(ServerBusy):
            await history.state_at(1, is_optional=True).__aenter__()
        assert history._position == len(records)
    assert not any(read)


@virtual
async def test_metrics_that_are_rendered_in_slices_equal_those_of_one_step() -> None:
    pool, count = given(*a_pool(2)).pool, 3 * prometheus.SLICE_SERIES
    columns = tuple(Column(f"vm{x // 2}", ("cpu0", "cpu_avg")[x % 2]) for x in range(count))
    samples = MetricRows(columns=columns, rows=(Row(5, tuple(map(float, range(count)))),))
    rendering = asyncio.ensure_future(prometheus.render_metrics(pool, samples, EPOCH))
    steps = await increases(rendering, loop_time)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(prometheus, "SLICE_SERIES", count)
        assert rendering.result() == generate_latest(prometheus.metrics_registry(pool, samples))
        assert len(steps) > len(
            await increases(prometheus.render_metrics(pool, samples, EPOCH), loop_time)
        )
    assert rendering.result().count(b'uuid="vm') == count


@pytest.mark.parametrize(("pause_s", "alerts"), [(1.0, 1), (WINDOW_S * 0.6, 0)])
@virtual
async def test_only_repeated_stalls_raise_an_alert(pause_s: float, alerts: int) -> None:
    metrics = Metrics()
    async with a_writer() as writer:
        lag = LoopLag(writer, metrics)
        async with in_background(lag.measure):
            for _ in range(4):
                await asyncio.sleep(pause_s)
                block(1.5)
                await asyncio.sleep(0.01)
                await lag.report()
        assert len([*active_alerts(writer.pool, catalog.MASTER_OVERLOADED)]) == alerts
    assert (
        5 <= (metrics.registry.get_sample_value("vmpool_loop_lag_duration_seconds_sum") or 0) <= 6
    )


@pytest.mark.parametrize("iterations", range(4))
@virtual
async def test_the_reconciler_stops_if_it_is_cancelled_just_after_a_commit(iterations: int) -> None:
    async with a_writer() as writer:
        loop = ReconcileLoop(writer)
        running = asyncio.create_task(loop.run())
        await asyncio.sleep(0.75)
        loop._is_changed.set()
        for _ in range(iterations):
            await asyncio.sleep(0)
        running.cancel()
        await asyncio.wait({running}, timeout=60)
        assert running.cancelled()
