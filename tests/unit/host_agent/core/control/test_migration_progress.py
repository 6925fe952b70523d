"""Only a migration that approaches its end makes progress, and its streams share one limit."""

from collections.abc import Iterable, Iterator

from host_agent.core.control.migration_progress import (
    MIB,
    MigrationStatistics,
    ProgressTracker,
    disk_rate_mib,
    memory_rate_mib,
)


def stalls(samples: Iterable[MigrationStatistics | None]) -> list[int]:
    """Return the reported time without progress after each sample, at one sample per second."""
    tracker = ProgressTracker(0.0)
    return [tracker.observe(x, second).stalled_s for second, x in enumerate(samples, 1)]


def memory_passes(*sizes: int) -> Iterator[MigrationStatistics]:
    sent = 0
    for number, size in enumerate(sizes, 1):
        for remaining in range(size, 0, -1):
            sent += 1
            yield MigrationStatistics(
                sent_bytes=sent, remaining_bytes=remaining, memory_pass=number
            )


def test_long_passes_that_get_smaller_are_progress() -> None:
    assert max(stalls(memory_passes(1_000, 900, 800, 10))) == 0


def test_passes_that_do_not_get_smaller_are_no_progress() -> None:
    assert stalls(memory_passes(1_000, 50, 50, 60, 50))[-1] == 160


def test_a_hung_connection_or_hypervisor_is_no_progress() -> None:
    first, second, *_ = memory_passes(100)
    assert stalls([first, second, second, None, second]) == [0, 0, 1, 2, 3]
    assert stalls([None, None]) == [1, 2]


def test_a_migration_that_waits_for_others_has_not_stalled() -> None:
    assert stalls([MigrationStatistics(is_queued=True)] * 3) == [0, 0, 0]


def test_the_first_copy_of_a_disk_is_progress_although_its_size_is_found_late() -> None:
    scan = [MigrationStatistics(sent_bytes=1, remaining_bytes=5)]
    copy = [MigrationStatistics(sent_bytes=x, remaining_bytes=1_000 - x) for x in range(2, 1_000)]
    memory = [
        MigrationStatistics(sent_bytes=1_000 + x, remaining_bytes=5_000 - x, memory_pass=1)
        for x in range(10)
    ]
    assert max(stalls([*scan, *copy, *memory])) == 0


def test_a_disk_that_is_written_as_fast_as_it_is_copied_stalls() -> None:
    samples = (MigrationStatistics(sent_bytes=x, remaining_bytes=100) for x in range(1, 201))
    assert stalls(samples)[-1] == 99


def test_disks_and_memory_stay_within_a_fifth_of_the_limit() -> None:
    for limit in (10, 25, 1_000):
        for disks in range(1, 8):
            share = disk_rate_mib(limit, disks)
            assert disks * share <= limit
            assert memory_rate_mib(limit, [0] * disks) == limit
            for written_mib in (1, 5, 10_000):
                memory = memory_rate_mib(limit, [written_mib * MIB] * disks)
                assert limit <= memory + disks * min(share, written_mib) <= 1.2 * limit
