"""Reads the pool's metrics from /rrd_updates, the HTTP endpoint that dashboards use."""

import json
from typing import Any, Final
from urllib.parse import urlencode

from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient

_OK: Final = 200


def read_metrics(client: PoolClient, *, last_s: int, **query: str) -> dict[str, Any]:
    """Return the JSON response of /rrd_updates for the last `last_s` seconds.

    The period is measured by the master's clock. `query` adds or overrides URL parameters.

    Raises:
        ApiError: The pool rejected the request.
        Unreachable: The connection failed.
    """
    connection, session = client.connection()
    parameters = {
        "session_id": session,
        "json": "true",
        "start": f"-{last_s}",
        "interval": "5",
        **query,
    }
    try:
        with client.translate_errors():
            connection.request("GET", f"/rrd_updates?{urlencode(parameters)}")
            response = connection.getresponse()
            content = response.read()
    finally:
        connection.close()
    if response.status != _OK:
        raise ApiError.from_http_body(content)
    metrics: dict[str, Any] = json.loads(content)
    return metrics
