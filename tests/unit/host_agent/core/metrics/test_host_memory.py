"""A host's memory overhead follows lasting usage, and ignores momentary usage."""

import random
from collections.abc import Iterable
from itertools import groupby
from typing import Final

import pytest

from host_agent.core.metrics.host_memory import (
    MemoryReading,
    SustainedUsage,
    default_reserve,
    memory_shortage,
)
from shared.hardware.host_conditions import Failure

MIB: Final = 1 << 20
GIB: Final = 1 << 30
TOTAL, RESERVE = 32 * GIB, 2 * GIB
INVENTORY_PERIOD_S: Final = 50


def amounts_mib(usages_mib: Iterable[int], *, guests: int = 0) -> list[int]:
    """Return the unmanaged memory after each inventory, given the usage outside guests."""
    usage, amounts = SustainedUsage(), []
    for number, used in enumerate(usages_mib):
        reading = MemoryReading(total=TOTAL, available=TOTAL - used * MIB - guests, guests=guests)
        usage = usage.with_reading(reading, RESERVE, now=number * INVENTORY_PERIOD_S)
        amounts.append((usage.amount or 0) // MIB)
    return amounts


@pytest.mark.parametrize(
    ("total_gib", "plain_mib", "master_mib"),
    [(2, 512, 512), (8, 1152, 2048), (64, 2048, 3328), (1024, 17408, 18688)],
)
def test_the_reserve_grows_with_the_machine_and_its_roles(
    total_gib: int, plain_mib: int, master_mib: int
) -> None:
    reserves = [
        default_reserve(total_gib * GIB, has_master=x, has_nats_server=x) for x in (False, True)
    ]
    assert reserves == [plain_mib * MIB, master_mib * MIB]


def test_guests_and_idle_services_are_not_unmanaged_memory() -> None:
    assert amounts_mib([900] * 3, guests=20 * GIB) == [0, 0, 0]


def test_a_peak_is_ignored_and_lasting_usage_counts() -> None:
    assert amounts_mib([900, 9000, 900, 9000, 3000, 3000]) == [0, 0, 0, 0, 2048, 2048]


def test_a_reading_during_a_change_does_not_delay_the_rest_of_it() -> None:
    assert amounts_mib([900, 1100, 3000, 3000]) == [0, 0, 256, 2048]
    assert amounts_mib([5000, 4500, *[500] * 13])[-2:] == [3840, 0]


def test_growing_usage_is_followed_with_a_constant_delay() -> None:
    assert amounts_mib(range(1024, 6000, 1024)) == [0, 0, 1024, 2048, 3072]


def test_memory_is_offered_again_only_after_it_has_stayed_free() -> None:
    amounts = amounts_mib([5000, *[500] * 10, 5000, *[500] * 13])
    assert amounts == [4096] * 24 + [0]


def test_memory_is_offered_again_as_soon_as_a_shortage_has_ended() -> None:
    runaway = TOTAL // MIB - 10
    amounts = amounts_mib([3000, runaway, runaway, runaway - 300, 2500, 500])
    assert amounts == [2048, 2048, 31744, 31744, 1792, 1792]


def test_usage_that_wavers_around_a_step_changes_the_capacity_once() -> None:
    draw = random.Random(1)
    amounts = amounts_mib([2000, *(2048 + draw.randint(-100, 100) for _ in range(5000))])
    assert [amount for amount, _ in groupby(amounts)] == [1024, 1280]


def test_a_shortage_ends_only_well_above_its_threshold() -> None:
    failure, failures = None, []
    for available_mib in (400, 380, 400, 90, 100, 130, 500):
        failure = memory_shortage(TOTAL, available_mib * MIB, previous=failure)
        failures.append(failure)
    low, full = Failure.LOW, Failure.FULL
    assert failures == [None, low, low, full, full, low, None]
