"""Measures the first page of audit searches in a long log, and the longest step of the event loop.

Usage: python -m bench.audit_search DIRECTORY

`python -m bench.long_log DIRECTORY` generates the log. The first run generates its audit index.
Each search is compared with `event.get_log` for the
same number of the newest events, which needs no search.
"""

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench.generated_index import generate_index
from bench.generated_log import ACTOR
from bench.generated_replica import FIRST_US
from pool_master.shell.audit.index import INDEX_FILE, SEQUENCE_MAX
from pool_master.shell.audit.index_verify import extend_index
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.audit.search import search_log
from pool_master.shell.log.replica import LogReplica

ROUNDS: Final = 5
LIMIT: Final = "50"
FIRST_DAY: Final = datetime.fromtimestamp(FIRST_US / 1e6 + 86_400, UTC).isoformat()
SEARCHES: Final[dict[str, dict[str, str]]] = {
    "no filter": {},
    "rare words": {"search": "vm123 created"},
    "common word": {"search": "running"},
    "short prefix": {"search": "v"},
    "words that never meet": {"search": "running halted"},
    "unknown word": {"search": "unheard"},
    "object": {"object": "vm123"},
    "user": {"user": ACTOR.name},
    "user's failures": {"user": ACTOR.name, "outcome": "failure"},
    "category": {"category": "system"},
    "first day": {"until": FIRST_DAY},
}


async def timed(call: Callable[[], Awaitable[object]]) -> tuple[float, float]:
    """Return the median duration of a call, and the longest time that it blocked the loop."""
    durations, stall_s = [], 0.0
    for _ in range(ROUNDS):
        began, task = time.perf_counter(), asyncio.ensure_future(call())
        while not task.done():
            slept_at = time.perf_counter()
            await asyncio.wait({task}, timeout=0.005)
            stall_s = max(stall_s, time.perf_counter() - slept_at)
        await task
        durations.append(time.perf_counter() - began)
    return median(durations), stall_s


async def measure(directory: Path) -> None:
    replica = await LogReplica.open(directory / "log.sqlite")
    audit, tail = AuditLog(replica, index_path=directory / INDEX_FILE), await replica.tail()
    assert tail is not None, "generate the log first"
    began = time.process_time()
    if not (directory / INDEX_FILE).exists():
        await generate_index(directory, replica)
    await extend_index(audit.feed.index, replica, tail.position)
    size_mb = (directory / INDEX_FILE).stat().st_size / 1e6
    print(
        f"{tail.last_sequence} events; index: {size_mb:.0f} MB, {time.process_time() - began:.0f} s"
    )
    newest = {"before": str(SEQUENCE_MAX), "limit": LIMIT}
    for name, filters in SEARCHES.items():
        bare_s, _ = await timed(partial(audit.find_in_replica, newest))
        search = partial(search_log, audit, filters | {"limit": LIMIT})
        (took_s, stall_s), (*rows, end) = await timed(search), await search()
        note = ", cut short" if end["is_cut_short"] == "true" else ""
        times = f"{took_s:6.3f} s {took_s / bare_s:5.1f}x  longest step {stall_s:.3f} s"
        print(f"{name:22} {times}  {len(rows)} rows{note}")
    audit.feed.index.close()
    await replica.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    asyncio.run(measure(parser.parse_args().directory))
