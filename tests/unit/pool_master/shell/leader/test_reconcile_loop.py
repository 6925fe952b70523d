"""Optional controllers leave the leader's time to API calls and to failover."""

import pytest

from pool_master.core.balancing.affinity_moves import decide_moves
from pool_master.core.recovery.restored_disks import decide_restored_disks
from pool_master.shell.leader.reconcile_loop import CONTROLLERS


@pytest.mark.parametrize(("wasted_s", "interval_s"), [(0.001, 2), (0.6, 20), (3_600, 30)])
def test_a_slow_search_for_moves_delays_the_next_one(wasted_s: float, interval_s: float) -> None:
    (moves,) = (each for each in CONTROLLERS if each.decide is decide_moves)
    assert moves.interval_after(wasted_s) == pytest.approx(interval_s)


def test_no_other_controller_is_delayed() -> None:
    optional = (decide_moves, decide_restored_disks)
    others = (each for each in CONTROLLERS if each.decide not in optional)
    assert all(each.interval_after(3_600) == each.every_s for each in others)
