"""Cached results equal a computation from scratch, and only affected results are recomputed."""

import random
from collections import Counter
from contextlib import ExitStack
from typing import Any

import pytest

from pool_master.core.state.derived import Index, cached
from pool_master.core.state.pool import Pool

KEYS = "abcdef"
CALLS: Counter[str] = Counter()
BY_PARITY = Index[int]("uuids", lambda x: x and 1 + x % 2, weight_of=lambda x: x)
LINKED = Index[int]("uuids", lambda x, links: x > 1 and len(links) == 1, link="link")


def table(pool: Pool) -> Any:
    """Return a table that the tests fill with numbers."""
    return pool.uuids


@cached
def half(pool: Pool, key: str) -> int:
    CALLS["half"] += 1
    return int(table(pool)[key] // 2)


@cached
def pointed_to(pool: Pool, key: str) -> object:
    """Read sources that depend on the values, and handle the error of another function."""
    CALLS["pointed_to"] += 1
    try:
        number = half(pool, key)
        return half(pool, KEYS[number]) if number else (BY_PARITY.refs(pool, 1), len(table(pool)))
    except KeyError:
        return BY_PARITY.total(pool, 2), BY_PARITY.keys(pool), LINKED.refs(pool)


@cached
def summary(pool: Pool, count: int) -> object:
    CALLS["summary"] += 1
    keys = [x for x in table(pool) if x in KEYS[:count]]
    return [pointed_to(pool, x) for x in keys], count == 1 and list(table(pool).values())


def read(pool: Pool, question: int) -> object:
    if question < 6:
        return pointed_to(pool, KEYS[question])
    if question < 8:
        return BY_PARITY.find(pool, question - 5), BY_PARITY.total(pool, question - 5)
    return summary(pool, question - 7)


def from_scratch(pool: Pool, question: int) -> object:
    fresh = Pool()
    table(fresh).update(table(pool))
    fresh.links.update(pool.links)
    return read(fresh, question)


def write(pool: Pool, rng: random.Random) -> None:
    action, key = rng.random(), rng.choice(KEYS)
    if action < 0.2:
        table(pool).pop(key, None)
    elif action < 0.35:
        rng.choice((pool.link, pool.unlink))("link", key, "ref")
    else:
        table(pool)[key] = rng.randrange(8)


@pytest.mark.parametrize("is_split", [False, True])
def test_a_pool_and_its_forks_return_what_a_computation_from_scratch_returns(
    *, is_split: bool
) -> None:
    for seed in range(40):
        rng, pools = random.Random(seed), [Pool()]
        stack, views = ExitStack(), list[Pool]()
        if is_split:
            table(pools[0]).split()
        for _ in range(200):
            pool, action = rng.choice(pools), rng.random()
            if action < 0.55:
                question = rng.randrange(14)
                for each in (pool, *views[-1:]):
                    assert read(each, question) == from_scratch(each, question), seed
            elif action < 0.57:
                views.append(stack.enter_context(pools[0].view()))
            elif action < 0.65:
                pools.append(pool.fork())
            elif action < 0.68 and pool is not pools[0]:
                pools[0].merge_fork(pool)
                del pools[1:]
            elif pool is not pools[0] or len(pools) == 1:
                if pool is pools[0]:
                    views.clear()  # Only a merge preserves the entries of a view.
                write(pool, rng)
        assert [x for pool in pools for x in pool.cache.stale_entries()] == []


def a_pool() -> Pool:
    pool = Pool()
    table(pool).update(dict.fromkeys(KEYS, 2))
    return pool


def test_a_change_that_keeps_a_result_recomputes_none_of_its_readers() -> None:
    pool = a_pool()
    summary(pool, 6)
    CALLS.clear()
    table(pool)["b"] = 3
    summary(pool, 6)
    assert CALLS == {"half": 1}


def test_a_discarded_fork_leaves_the_results_that_its_changes_do_not_affect() -> None:
    pool = a_pool()
    fork = pool.fork()
    table(fork)["a"] = 4
    summary(fork, 6)
    CALLS.clear()
    summary(pool, 6)
    assert CALLS == {"half": 1, "pointed_to": 1, "summary": 1}


def test_a_view_keeps_its_results_while_the_pool_changes() -> None:
    pool = a_pool()
    with ExitStack() as stack:
        view, fork = stack.enter_context(pool.view()), pool.fork()
        assert half(view, "a") == 1
        table(fork)["a"] = 4
        pool.merge_fork(fork)
        assert (half(pool, "a"), half(view, "a"), half(view.fork(), "a")) == (2, 1, 1)


def test_the_results_for_a_deleted_record_are_released() -> None:
    pool = a_pool()
    pointed_to(pool, "a")
    del table(pool)["a"]
    pool.record_changes([])
    assert (half.__wrapped__, ("a",)) not in pool.cache._results  # type: ignore[attr-defined]


def test_a_cached_function_cannot_read_the_time() -> None:
    with pytest.raises(AssertionError, match="time_us"):
        cached(lambda pool: pool.time_us)(Pool())


def test_a_result_that_reads_outside_the_pool_is_reported_as_stale() -> None:
    pool, outside = Pool(), [1]
    cached(lambda _pool: outside[0])(pool)
    outside[0] = 2
    assert list(pool.cache.stale_entries()) == ["<lambda>()"]


def test_an_error_in_an_index_never_leaves_a_stale_result() -> None:
    pool, index = a_pool(), Index[int]("uuids", lambda x: 2 // x)
    count = cached(lambda pool: index.total(pool, 1))
    assert count(pool) == len(KEYS)
    table(pool)["a"] = 0
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            count(pool)
