"""An API client for the pool of an `Example`, which needs no process."""

from typing import Any, cast

from pool_master.core.api.classes import method_table
from shared.protocol.codec import datetime_from_us
from shared.xenapi.errors import XenApiError
from tests.support.spec import Example
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient


class ExampleClient:
    """The part of `PoolClient` that calls an example's API methods."""

    def __init__(self, example: Example) -> None:
        self._example = example

    def call(self, method: str, *arguments: Any) -> Any:
        if method == "host.get_servertime":
            return f"{datetime_from_us(self._example.now_us):%Y%m%dT%H:%M:%SZ}"
        if method == "event.get_tables":
            return {"tables": {name: self._table(name, x) for name, x in arguments[0].items()}}
        if method_table()[method][1].evaluate is None:
            if refusal := (outcome := self._example.when_called(method, *arguments)).refusal:
                raise ApiError(refusal.description)
            return outcome.then_apply()
        try:
            return self._example.answer(method, *arguments)
        except XenApiError as error:
            raise ApiError(error.description) from error

    def _table(self, name: str, fields: list[str]) -> dict[str, list[Any]]:
        getter = next(x for x in method_table() if x.lower() == f"{name}.get_all_records")
        records = self.call(getter)
        return {"ref": [*records], **{x: [each[x] for each in records.values()] for x in fields}}


def client_of(example: Example) -> PoolClient:
    return cast("PoolClient", ExampleClient(example))
