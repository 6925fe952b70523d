"""Consolidates metric samples into the rows of coarser archives, as RRDtool does.

A row covers the `step_s` seconds that end at its timestamp. It is computed from the rows of the
next finer archive as soon as a sample of a later period arrives, so a clean restart in between
loses nothing.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Final, NamedTuple

from shared.protocol.requests.metrics import ARCHIVE_ROWS, SAMPLED_S, iops_name_of


class Span(NamedTuple):
    """The average, minimum and maximum of a metric over one period."""

    average: float
    lowest: float
    highest: float


class CompletedPeriod(NamedTuple):
    """A period that ended at `end_s`. Its rows of `from_step_s` become one row of `step_s`."""

    step_s: int
    from_step_s: int
    end_s: int


_STEPS: Final = tuple(pairwise(ARCHIVE_ROWS))


def completed_periods(last_s: int, now_s: int) -> Iterator[CompletedPeriod]:
    """Yield the periods that are due for consolidation, from the finest archive to the coarsest.

    For each archive, this is the period that contains the previous sample (at `last_s`), if it
    ended before the new sample (at `now_s`).
    """
    for finer_s, step_s in _STEPS:
        end_s = -(-last_s // step_s) * step_s
        if end_s < now_s:
            yield CompletedPeriod(step_s, finer_s, end_s)


def consolidate(rows: Iterable[Mapping[str, Span]], period: CompletedPeriod) -> dict[str, Span]:
    """Merge the rows of a period into one, computing each metric from the rows that contain it.

    A metric gets the mean of its averages over time, its lowest minimum and its highest maximum.
    The mean of a latency is weighted by the number of requests, because idle periods would otherwise
    hide a slow disk. The result has SAMPLED_S if the rows cover only a part of the period.
    """
    spans: dict[str, list[Span]] = {}
    weights: dict[str, list[float]] = {}
    total_s = 0.0
    for row in rows:
        sampled_s = row[SAMPLED_S].average if SAMPLED_S in row else period.from_step_s
        total_s += sampled_s
        for name, span in row.items():
            spans.setdefault(name, []).append(span)
            iops = row.get(iops_name_of(name) or "")
            weights.setdefault(name, []).append(sampled_s * (1.0 if iops is None else iops.average))
    spans.pop(SAMPLED_S, None)
    coverage = {SAMPLED_S: Span(total_s, total_s, total_s)} if total_s < period.step_s else {}
    return {
        name: Span(
            sum(x.average * weight for x, weight in zip(found, weights[name], strict=True))
            / (sum(weights[name]) or 1.0),
            min(span.lowest for span in found),
            max(span.highest for span in found),
        )
        for name, found in spans.items()
    } | coverage
