"""No external input causes a traceback, a hang, memory growth or an injection.

`VMPOOL_FUZZ_SEED` repeats a run. Each input has its own seed, which a failure prints.
"""

import ctypes
import gc
import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.fuzz.files import (
    import_anything,
    join_anything,
    open_anything,
    read_anything,
    store_anything,
)
from tests.fuzz.hosts import (
    adopt_anything,
    arrive_with_anything,
    define_anything,
    name_anything,
)
from tests.fuzz.pools import begin_operation, call_anything, fuzzed_pool, report_anything
from tests.fuzz.ports import asked_host
from tests.fuzz.wires import asked_server, decode_anything
from tests.support.repetitions import shortened

SEED = int(os.environ.get("VMPOOL_FUZZ_SEED", "1"))
# Of one pool: it grows with what it is told, like any other.
POOL_INPUTS = 500
GROWTH_BYTES_MAX = 50 << 20


def memory_bytes() -> int:
    """Return what this process uses now, without what only waits to be collected, or to be used again."""
    gc.collect()
    # malloc keeps freed memory for later: up to 100 MiB, after large texts that were in cycles of
    # references.
    ctypes.CDLL(None).malloc_trim(0)
    pages = Path("/proc/self/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def fuzz(inputs: int, *targets: Callable[[random.Random], None], seed: int = SEED) -> None:
    """Give so many inputs to the targets, one after another."""
    for number in range(inputs):
        own = f"{seed}/{number}"
        try:
            targets[number % len(targets)](random.Random(own))
        except BaseException as error:
            error.add_note(f"this was input {own}")
            raise


def fuzz_hosts(inputs: int) -> None:
    fuzz(
        inputs,
        define_anything,
        adopt_anything,
        name_anything,
        decode_anything,
        arrive_with_anything,
    )


def fuzz_files(inputs: int) -> None:
    targets = import_anything, open_anything, read_anything, join_anything, store_anything
    fuzz(inputs, *targets)


def fuzz_http(inputs: int) -> None:
    with asked_server() as asked:
        fuzz(inputs, asked.send_anything)


def fuzz_ports(inputs: int) -> None:
    with asked_host() as asked:
        fuzz(inputs, asked.send_anything)


def fuzz_pools(inputs: int) -> None:
    for first in range(0, inputs, POOL_INPUTS):
        with fuzzed_pool(SEED + first) as pool:

            def say(chance: random.Random) -> None:
                if chance.random() < 0.02:
                    pool.learn()
                say = (begin_operation, call_anything, report_anything, report_anything)
                chance.choice(say)(pool, chance)

            fuzz(min(inputs, POOL_INPUTS), say, seed=SEED + first)


@pytest.mark.parametrize(
    ("target", "inputs"),
    [(fuzz_hosts, 400), (fuzz_files, 100), (fuzz_ports, 100), (fuzz_http, 200), (fuzz_pools, 400)],
)
def test_a_thousand_inputs_from_outside_do_no_harm(
    target: Callable[[int], None], inputs: int
) -> None:
    target(inputs)


@pytest.mark.nightly
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize(
    ("target", "inputs"),
    [
        (fuzz_hosts, 40_000),
        (fuzz_files, 10_000),
        (fuzz_ports, 10_000),
        (fuzz_http, 20_000),
        (fuzz_pools, 30_000),
    ],
)
def test_a_hundred_thousand_inputs_from_outside_do_no_harm(
    target: Callable[[int], None], inputs: int
) -> None:
    inputs = shortened(inputs)
    target(inputs // 5)  # caches fill up first
    before = memory_bytes()
    target(inputs - inputs // 5)
    assert memory_bytes() - before < GROWTH_BYTES_MAX


def test_a_stolen_host_key_does_not_keep_the_other_hosts_from_working() -> None:
    with fuzzed_pool(SEED) as pool:
        fuzz(100, lambda chance: report_anything(pool, chance))
        pool.assert_works()
