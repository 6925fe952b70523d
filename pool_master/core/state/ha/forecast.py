"""The state of the daily failover forecast."""

from datetime import datetime
from typing import Final

from msgspec import Struct

from shared.forecast.summary import ForecastSummary
from shared.protocol.codec import EPOCH


class ForecastState(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The last result of the daily forecast, and the times from which the next run is derived.

    Attributes:
        completed_at: when `summary` was recorded; EPOCH if there is no result yet.
        attempted_at: when the last run ended, with or without a result.
        failures: the number of consecutive runs that failed or found a violated invariant.
        requested_at: when an operator or the leader requested a run that has not ended yet.
    """

    summary: ForecastSummary = ForecastSummary()
    completed_at: datetime = EPOCH
    attempted_at: datetime = EPOCH
    failures: int = 0
    requested_at: datetime = EPOCH


# The encoder omits a default only if it is this very object.
NO_FORECAST: Final = ForecastState()
