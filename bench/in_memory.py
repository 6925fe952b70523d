"""Measures the replay rate and the memory per VM, without starting a pool."""

import gc
import time
import tracemalloc
from collections.abc import Callable

from msgspec import msgpack

from bench.generated_log import records
from bench.results import BenchmarkResult
from bench.scale.pools import Size, cached_savepoint, pool_log
from pool_master.__main__ import GC_THRESHOLDS
from pool_master.core.apply.record import apply_record
from pool_master.core.log.codec import events_of
from pool_master.core.log.hash_chain import EMPTY_TAIL, ChainBreak, verify_next
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import decode_pool

REPLAY_EVENTS = 300_000
# Both results are per event or per VM, so a medium size is enough.
SIZE = Size(16, 500)
# The fastest of several passes counts, because other load only makes them slower.
PASSES = 3
# Starting and stopping a VM takes 9 events, which change its records, task, alerts and reservation.
# Each event costs about 30 Python calls. A dedicated core replays 100,000 to 120,000 events per
# second; the goal leaves a margin for other load.
REPLAY_GOAL = 60_000


def measure_replay() -> list[BenchmarkResult]:
    """Measure the rate of verifying and replaying events, against only decoding them."""
    log = pool_log(SIZE)
    return [
        _replay_result(f"the log of {SIZE}", log.sealed_records(), log.pool.sequence, goal=None),
        _replay_result(
            "VM starts and stops",
            records(REPLAY_EVENTS, vms=1_000),
            REPLAY_EVENTS,
            goal=REPLAY_GOAL,
        ),
    ]


def _replay_result(
    name: str, log_records: list[bytes], events: int, *, goal: float | None
) -> BenchmarkResult:
    gc.set_threshold(*GC_THRESHOLDS)  # as a master does
    baseline_s = min(_elapsed_s(_unpack, log_records) for _ in range(PASSES))
    replay_s = min(_elapsed_s(_replay, log_records) for _ in range(PASSES))
    return BenchmarkResult(
        name=f"verified replay of {name}",
        value=events / replay_s,
        unit="events/s",
        floor_name="msgpack alone",
        floor=events / baseline_s,
        goal=goal,
        is_time=False,
    )


def _elapsed_s(function: Callable[[list[bytes]], None], log_records: list[bytes]) -> float:
    began = time.perf_counter()
    function(log_records)
    return time.perf_counter() - began


def _unpack(log_records: list[bytes]) -> None:
    for data in log_records:
        body, _ = msgpack.decode(data)
        msgpack.decode(body)


def _replay(log_records: list[bytes]) -> None:
    pool, tail = Pool(), EMPTY_TAIL
    for position, data in enumerate(log_records, start=1):
        followed = verify_next(tail, position, data)
        assert not isinstance(followed, ChainBreak)
        tail, record = followed
        apply_record(pool, events_of(record))


def measure_memory_per_vm() -> BenchmarkResult:
    """Measure the pool state of a VM with its devices and snapshots, against its savepoint."""
    savepoint = cached_savepoint(SIZE)
    gc.collect()
    tracemalloc.start()
    pool = decode_pool(savepoint)
    gc.collect()
    used = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    del pool
    return BenchmarkResult(
        name=f"memory per VM, {SIZE}",
        value=used / SIZE.vms / 1_024,
        unit="KiB",
        floor_name="its share of a savepoint",
        floor=len(savepoint) / SIZE.vms / 1_024,
    )
