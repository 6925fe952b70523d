"""The bandwidth limit of transfers, with a fake clock."""

from dataclasses import dataclass
from typing import Any, cast

import pytest

from shared.settings.definitions import SITE_REPLICATION_RATE
from vmpool.backup.transfer import rate_limit
from vmpool.backup.transfer.rate_limit import BURST_S, REFRESH_INTERVAL_S, RateLimit
from vmpool.client.errors import Unreachable
from vmpool.client.pool_client import PoolClient

MIB = 1 << 20


@dataclass
class Clock:
    """Stands for the module `time`."""

    now: float = 1_000.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@dataclass
class PoolWithLimit:
    """Answers what a rate_limit asks of the pool that sends."""

    mbit: str
    is_away: bool = False

    def call(self, method: str, *_: Any) -> Any:
        if self.is_away:
            raise Unreachable("no master responds")
        return ["pool"] if method == "pool.get_all" else {SITE_REPLICATION_RATE.key: self.mbit}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(rate_limit, "time", made)
    return made


def sent_for(clock: Clock, limit: RateLimit, pool: PoolWithLimit, seconds: float) -> float:
    """Return how many megabits a second are sent meanwhile, each piece within no time."""
    began, pieces = clock.now, 0
    while clock.now < began + seconds:
        limit.wait(cast("PoolClient", pool), MIB)
        pieces += 1
    return pieces * MIB * 8e-6 / (clock.now - began)


def test_transfers_approach_but_do_not_exceed_the_limit(clock: Clock) -> None:
    assert sent_for(
        clock, RateLimit(SITE_REPLICATION_RATE), PoolWithLimit("20"), 100.0
    ) == pytest.approx(20, rel=0.02)


def test_concurrent_replications_share_the_limit(clock: Clock) -> None:
    limit = RateLimit(SITE_REPLICATION_RATE, count_sharers=lambda _client: 4)
    assert sent_for(clock, limit, PoolWithLimit("20"), 100.0) == pytest.approx(5, rel=0.02)


def test_a_new_limit_applies_to_a_running_transfer(clock: Clock) -> None:
    limit, pool = RateLimit(SITE_REPLICATION_RATE), PoolWithLimit("20")
    sent_for(clock, limit, pool, REFRESH_INTERVAL_S)
    pool.mbit = "5"
    sent_for(clock, limit, pool, REFRESH_INTERVAL_S)
    assert sent_for(clock, limit, pool, 100.0) == pytest.approx(5, rel=0.05)
    assert limit.mbit == 5


def test_the_limit_stays_in_effect_without_a_leader(clock: Clock) -> None:
    limit, pool = RateLimit(SITE_REPLICATION_RATE), PoolWithLimit("20")
    sent_for(clock, limit, pool, REFRESH_INTERVAL_S)
    pool.is_away = True
    assert sent_for(clock, limit, pool, 3 * REFRESH_INTERVAL_S) == pytest.approx(20, rel=0.1)


def test_an_idle_link_does_not_accumulate_credit(clock: Clock) -> None:
    limit, pool = RateLimit(SITE_REPLICATION_RATE), PoolWithLimit("20")
    sent_for(clock, limit, pool, REFRESH_INTERVAL_S)
    clock.now += 3_600.0
    assert sent_for(clock, limit, pool, REFRESH_INTERVAL_S) <= 20 * (
        1 + 2 * BURST_S / REFRESH_INTERVAL_S
    )


@pytest.mark.parametrize("mbit", ["", "0", "fast"])
def test_without_a_limit_nothing_waits(clock: Clock, mbit: str) -> None:
    limit, before = RateLimit(SITE_REPLICATION_RATE), clock.now
    limit.wait(cast("PoolClient", PoolWithLimit(mbit)), 1_000 * MIB)
    assert (clock.now, limit.mbit) == (before, 0)
