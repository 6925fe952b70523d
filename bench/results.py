"""Benchmark results, their statistics, and their presentation as a table."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from rich.table import Table


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchmarkResult:
    """A measured value and its baseline. The field names are the keys of `--json`.

    Attributes:
        floor: the baseline, in the same unit as `value`. It is usually measured in the same run.
            It is 0 if there is no baseline.
        floor_name: a description of the baseline.
        goal: the value that must be reached, if there is one.
        is_time: True if lower is better; False if the value is a rate.
    """

    name: str
    value: float
    unit: str
    floor_name: str = ""
    floor: float = 0.0
    goal: float | None = None
    is_time: bool = True

    @property
    def ratio(self) -> float | None:
        """The factor by which the value is worse than the baseline; None if there is no baseline."""
        if not self.floor:
            return None
        return self.value / self.floor if self.is_time else self.floor / self.value

    @property
    def meets_goal(self) -> bool | None:
        """Whether the value meets the goal; None if there is no goal."""
        if self.goal is None:
            return None
        return self.value <= self.goal if self.is_time else self.value >= self.goal


def percentile(values: Sequence[float], fraction: float) -> float:
    """Return the percentile of the values for `fraction` (0 to 1), without interpolation."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * fraction))]


def median(values: Sequence[float]) -> float:
    """Return the median of the values."""
    return statistics.median(values)


def median_pair(pairs: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the (value, baseline) pair that has the median ratio."""
    return sorted(pairs, key=lambda pair: pair[0] / pair[1])[len(pairs) // 2]


def results_table(results: Sequence[BenchmarkResult]) -> Table:
    """Return the results as a table for the terminal."""
    table = Table()
    for column in ("benchmark", "value", "baseline", "ratio", "goal"):
        table.add_column(column)
    for result in results:
        goal = (
            "" if result.goal is None else f"{result.goal:,.6g} {'✓' if result.meets_goal else '✗'}"
        )
        table.add_row(
            result.name,
            f"{result.value:,.4g} {result.unit}",
            f"{result.floor:,.4g} ({result.floor_name})" if result.floor else "",
            f"{result.ratio:.2f}" if result.floor else "",
            goal,
        )
    return table
