"""The typed form of the API's methods.

`api(client).VM.get_record(vm)` is exactly `client.call("VM.get_record", vm)`, but mypy checks the
name, the arguments and the use of the result. Nothing is converted or validated at run time, so the
response of another pool is no more trustworthy for having a type.

`poe docs` generates the declarations in api_methods.py and api_records.py. A reference or a date is
a `str`. A record from an older leader, or in a backup, can lack fields.

A house rule forbids untyped calls in `vmpool/backup`. Use `record["field"]`, because mypy accepts
any key in `get`. A backup's records stay plain dictionaries, since they must keep every field of
any version.

See docs/design/backups.md#the-engine.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, cast

from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress
from vmpool.client.tasks import run_task

if TYPE_CHECKING:
    from vmpool.client.api_methods import Api

StringMap = dict[str, str]
# The fields of a new object, copied from a backup or from another object. The master checks them.
Fields = dict[str, object]


def api(client: PoolClient) -> Api:
    """Return the API's classes, whose methods are called with `client.call`."""
    return cast("Api", _Proxy(client.call))


def task_api(client: PoolClient, progress: Progress, label: str) -> Api:
    """Return the API's classes, whose methods run as tasks, with the errors of `run_task`.

    A call waits for its task, and reports the progress under `label`. Only methods that return a
    reference or nothing are suitable, because a task's result is a string.
    """

    def call(method: str, *parameters: object) -> str:
        return run_task(client, progress, method, *parameters, label=label).value

    return cast("Api", _Proxy(call))


class _Proxy:
    """Turns `proxy.VM.start(...)` into `call("VM.start", ...)`."""

    def __init__(self, call: Callable[..., object], class_name: str = "") -> None:
        self._call, self._class_name = call, class_name

    def __getattr__(self, name: str) -> object:
        if self._class_name:
            return partial(self._call, f"{self._class_name}.{name}")
        return _Proxy(self._call, name)
