"""Size limits of caches."""

from shared.process.cache import evict_oldest, store_newest


def test_the_oldest_entries_are_evicted_first() -> None:
    cache = {"a": 1, "b": 2, "c": 3}
    assert evict_oldest(cache, 3) == []
    assert evict_oldest(cache, 1) == ["a", "b"]
    assert cache == {"c": 3}


def test_storing_a_key_again_protects_it_from_the_next_eviction() -> None:
    cache = {"a": 1, "b": 2}
    store_newest(cache, "a", 3, size_max=2)
    store_newest(cache, "c", 4, size_max=2)
    assert list(cache.items()) == [("a", 3), ("c", 4)]
