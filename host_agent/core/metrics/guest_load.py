"""Computes the utilization of a guest's VCPUs from their CPU times, and smooths it for reports.

A change of the reported load can become a permanent event, so the load is an average over a window,
and ignores small changes. A guest whose load keeps fluctuating exhausts its rate limit, and each of
its loads then stays in effect for a quarter of an hour. Such a guest is averaged over LONG_WINDOWS
windows, so that a short peak never looks like a lasting overload.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from shared.protocol.guest_limits import LOAD_REPORTS, LOAD_WINDOW_S

# The changes that are worth a report: of one VCPU's load, and of the sum of all loads.
VCPU_THRESHOLD: Final = 0.1
TOTAL_THRESHOLD: Final = 0.05
LONG_WINDOWS: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadSample:
    """The CPU time of each VCPU in seconds at `at_s`."""

    at_s: float
    times: tuple[float, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadHistory:
    """The samples at the limits of a guest's last windows, and the load that was last reported."""

    samples: tuple[LoadSample, ...] = ()
    reported: tuple[float, ...] = ()

    def is_sample_due(self, now_s: float) -> bool:
        """Return whether a window has ended. The first one ends early, because placement waits."""
        return not self.reported or now_s >= self.samples[-1].at_s + LOAD_WINDOW_S


class LoadUpdate(NamedTuple):
    """The result of a new sample: the load to report or (), and the state for the next sample."""

    load: tuple[float, ...]
    history: LoadHistory
    bucket_full_at: float


def update_load(history: LoadHistory, sample: LoadSample, bucket_full_at: float) -> LoadUpdate:
    """Add a sample to a guest's history, and decide whether to report its load.

    `bucket_full_at` is the state of the VM's LOAD_REPORTS limit. The load is the average over the
    last window, or over all windows once more than half of the limit's burst is used.
    """
    samples, now_s = (*history.samples[-LONG_WINDOWS:], sample), sample.at_s
    is_fluctuating = bucket_full_at - now_s > LOAD_REPORTS.burst * LOAD_REPORTS.interval_s / 2
    load = load_between((samples if is_fluctuating else samples[-2:])[0], sample)
    is_permitted = now_s >= LOAD_REPORTS.permitted_at(bucket_full_at)
    if not (is_permitted and is_worth_reporting(load, history.reported)):
        return LoadUpdate(
            (), LoadHistory(samples=samples, reported=history.reported), bucket_full_at
        )
    charged = LOAD_REPORTS.charge(bucket_full_at, now_s)
    return LoadUpdate(load, LoadHistory(samples=samples, reported=load), charged)


def load_between(before: LoadSample, now: LoadSample) -> tuple[float, ...]:
    """Return the load of each current VCPU between two samples, from 0 to 1.

    Loads are rounded to two decimals. A VCPU that `before` lacks counts from a CPU time of 0. The
    result is empty unless `now` is later than `before`.
    """
    elapsed_s = now.at_s - before.at_s
    if elapsed_s <= 0:
        return ()
    # A VCPU that was added since then had not run before.
    previous = before.times + (0.0,) * (len(now.times) - len(before.times))
    shares = ((time - old) / elapsed_s for time, old in zip(now.times, previous, strict=False))
    return tuple(round(min(1.0, max(0.0, share)), 2) for share in shares)


def is_worth_reporting(load: tuple[float, ...], reported: tuple[float, ...]) -> bool:
    """Return whether a VCPU's load or the total has changed by its threshold, or the VCPU count has.

    An empty `load` is never reported.
    """
    if len(load) != len(reported):
        return bool(load)
    changes = [one - other for one, other in zip(load, reported, strict=True)]
    return abs(sum(changes)) >= TOTAL_THRESHOLD or any(abs(x) >= VCPU_THRESHOLD for x in changes)
