"""The process of a failover forecast, which `vmpool.client.forecast` starts.

Its only argument is a `ForecastRequest` as JSON. It writes one `ForecastMessage` per line.
"""

import gc
import sys
from pathlib import Path

import msgspec

from shared.forecast.results import (
    ForecastFinished,
    ForecastMessage,
    ForecastProgress,
    ForecastRefused,
    ForecastRequest,
)
from vmpool.simulator.forecast.reduction import without_snapshots
from vmpool.simulator.forecast.run import NoFailover, make_forecast
from vmpool.simulator.runs.incident import IncidentError, load_incident
from vmpool.simulator.runs.simulation import suppress_logging


def main(request: ForecastRequest) -> None:
    """Make the forecast, and report its progress and result on standard output."""
    try:
        with suppress_logging():
            incident = without_snapshots(load_incident(Path(request.log)))
        gc.collect()  # The complete state has reference cycles.
        forecast = make_forecast(
            incident, request, on_progress=lambda done, total: _send(ForecastProgress(done, total))
        )
    except IncidentError as error:
        _send(ForecastRefused(str(error), is_not_applicable=isinstance(error, NoFailover)))
    else:
        _send(ForecastFinished(forecast))


def _send(message: ForecastMessage) -> None:
    # Standard error uses the same pipe, and may have left a line unfinished.
    sys.stdout.buffer.write(b"\n%b\n" % msgspec.json.encode(message))
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=ForecastRequest))
