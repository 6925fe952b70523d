"""A `PoolClient` for an in-process pool."""

from collections.abc import Callable
from typing import Any

from pool_master.shell.http.calls import Failure
from shared.xenapi.enums import Role
from tests.support.scopes import Teams
from vmpool.client.errors import ApiError, Unreachable


class Link:
    """Makes calls as `user`. `on_response` may replace each result, or raise an error."""

    server = "master1"

    def __init__(self, teams: Teams) -> None:
        self.teams, self.pool = teams, teams.pool
        self.user = teams.user("consumer", Role.READ_ONLY)
        self.on_response: Callable[[Any], Any] = lambda value: value

    def call(self, method: str, *values: Any) -> Any:
        response = self.user.try_call(method, *values)
        if response is None:
            raise Unreachable("timed out")
        if isinstance(response, Failure):
            if response.description[0] == "SESSION_INVALID":
                self.user.log_in()
            raise ApiError([*response.description])
        return self.on_response(response.value)

    def disconnect(self) -> None:
        pass

    def logout(self) -> None:
        pass
