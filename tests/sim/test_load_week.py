"""In simulated weeks with daily peaks, few migrations remove almost all unmet demand."""

import pytest

from tests.support.load_week import simulate_week, unmet_without_balancing

SEEDS = range(8)


@pytest.mark.nightly
@pytest.mark.timeout(1_800)
def test_few_moves_remove_nine_tenths_of_the_unmet_demand() -> None:
    before = sum(map(unmet_without_balancing, SEEDS))
    weeks = [simulate_week(seed) for seed in SEEDS]
    assert before > 50, "the model has too little overload"
    assert sum(week.unmet_cpu_h for week in weeks) <= before / 10
    assert max(week.moves_per_day for week in weeks) <= 5
    assert max(week.reports_per_vm_day_max for week in weeks) <= 100
