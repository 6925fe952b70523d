"""Reads the pool's titles of tasks, and the requests of which they are steps."""

from collections.abc import Iterable
from itertools import batched

from shared.xenapi.log_rows import TITLED_TASKS_MAX
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient


def read_task_titles(client: PoolClient, tasks: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the rows of `event.get_task_titles` by task; none from a leader with release 0.3.0."""
    titles: dict[str, dict[str, str]] = {}
    try:
        for batch in batched(tasks, TITLED_TASKS_MAX, strict=False):
            for row in client.call("event.get_task_titles", [*batch]):
                titles[row["task"]] = titles.get(row["task"], {}) | row
    except ApiError as error:
        if error.code != "MESSAGE_METHOD_UNKNOWN":
            raise
    return titles
