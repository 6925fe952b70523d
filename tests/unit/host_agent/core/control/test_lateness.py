"""How late a host counts as, and what it is granted for that."""

import math

from hypothesis import given
from hypothesis import strategies as st

from host_agent.core.control.lateness import HALF_LIFE_S, LATE_S_MAX, Lateness
from pool_master.core.leases.lease import LeaseTimes

TIMES = LeaseTimes()


def test_the_worst_delay_counts_at_once_and_is_forgotten_slowly() -> None:
    late = Lateness().after(0.01, 100.0).after(2.0, 101.0).after(0.01, 102.0)
    assert late.seconds(101.0) == 2.0
    assert late.seconds(101.0 + HALF_LIFE_S) == 1.0
    assert late.after(3_600.0, 200.0).seconds(200.0) == LATE_S_MAX


def test_a_punctual_host_gets_no_extra_time_and_the_latest_gets_all() -> None:
    assert TIMES.extra_s(0.4) == 0.0
    assert TIMES.extra_s(1.0) == 5.0
    assert TIMES.extra_s(LATE_S_MAX) == TIMES.unheld_s


@given(st.floats() | st.just(math.nan))
def test_whatever_a_host_says_its_time_is_limited(late_s: float) -> None:
    assert 0.0 <= TIMES.extra_s(late_s) <= TIMES.unheld_s
