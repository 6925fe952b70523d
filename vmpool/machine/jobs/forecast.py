"""The job of the daily failover forecast, which simulates the state in the leader's log replica."""

import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from shared.forecast.results import Forecast, ForecastRequest
from shared.forecast.summary import ForecastReport, summarize
from shared.xenapi.jobs import ForecastJob
from vmpool.client.forecast import ForecastFailed, NothingToForecast, repeat_command, run_forecast
from vmpool.client.log_location import locate_log

# After this time, no further pair of machines is simulated.
TIME_LIMIT_S: Final = 1_200
REPLICA_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.25


def run_forecast_job(job: ForecastJob, data: str) -> str:
    """Make a forecast, and return its `ForecastReport` as JSON.

    A pool that has nothing to forecast gets an empty report, which ends its known risks.

    Args:
        data: The directory with the master's configuration.

    Raises:
        OperationError: The log replica was not found, or the forecast failed.
    """
    log = locate_log(data, None).replica_path
    wait_for_replica(log, job.sequence)
    # Pairs of machines take most of the time, and matter only if they are tolerated.
    time_limit_s = TIME_LIMIT_S if job.needs_pairs else 0
    try:
        forecast = run_forecast(ForecastRequest(log=str(log), time_limit_s=time_limit_s))
    except NothingToForecast:
        return msgspec.json.encode(ForecastReport()).decode()
    return msgspec.json.encode(summarize(forecast, _describe_defect(forecast))).decode()


def wait_for_replica(log: Path, sequence: int) -> None:
    """Wait until the log replica has the event `sequence`, so that no change is overlooked.

    Raises:
        ForecastFailed: The replica is unreadable or still behind after REPLICA_TIMEOUT_S.
    """
    deadline = time.monotonic() + REPLICA_TIMEOUT_S
    query = "SELECT 1 FROM events WHERE sequence >= ? LIMIT 1"
    while True:
        with (
            suppress(sqlite3.Error),
            closing(sqlite3.connect(f"{log.resolve().as_uri()}?mode=ro", uri=True)) as replica,
        ):
            if replica.execute(query, (sequence,)).fetchone():
                return
        if time.monotonic() >= deadline:
            raise ForecastFailed(
                f"the log replica {log} is unreadable or behind the leader; check its disk, and "
                "run `vmpool log verify`"
            )
        time.sleep(POLL_INTERVAL_S)


def _describe_defect(forecast: Forecast) -> str:
    """Describe the first violated invariant and how to repeat it; "" if there is none."""
    case = next((case for case in forecast.cases if case.defects), None)
    if case is None:
        return ""
    return (
        "the simulation found a bug in vmpool; repeat it with "
        f"`{repeat_command(case)}`, and report it ({case.defects[0]})"
    )
