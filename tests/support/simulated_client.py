"""A `PoolClient` for an in-process pool, with which tests interleave, kill and outdate a client."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import count
from types import ModuleType
from typing import Any

import orjson
import pytest

from tests.sim.sites_client import target_of
from tests.support.scopes import Teams, two_teams
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient
from vmpool.simulator.clients.client import Refused


class Killed(BaseException):
    """The client's process has died, so none of its further calls arrives."""


class SimulatedClient(PoolClient):
    """A client of a simulated pool.

    Attributes:
        before: an action to run once before a method, by the method's name.
        old_methods: the numbers of parameters that an older leader takes, or None for a method that
            it lacks.
        calls_left: the number of calls after which the client dies, if it is not negative.
    """

    def __init__(self, teams: Teams) -> None:
        super().__init__(target_of("pool"))
        self.teams, self.pool = teams, teams.pool
        self.before: dict[str, Callable[[], object]] = {}
        self.old_methods: dict[str, int | None] = {}
        self.calls_left = -1

    def call(self, method: str, *parameters: Any) -> Any:
        if self.calls_left == 0:
            raise Killed
        name = method.removeprefix("Async.")
        self.calls_left -= "get_" not in name  # A death before a read equals one after it.
        self.before.pop(method, lambda: None)()
        if (taken := self.old_methods.get(name, len(parameters))) is None:
            raise ApiError(["MESSAGE_METHOD_UNKNOWN", method])
        if taken < len(parameters):
            counts = str(taken), str(len(parameters))
            raise ApiError(["MESSAGE_PARAMETER_COUNT_MISMATCH", method, *counts])
        try:
            return self.pool.call(method, *orjson.loads(orjson.dumps(parameters)))
        except Refused as refused:
            raise ApiError(refused.description) from refused

    def objects(self) -> set[str]:
        """Return the references of all VMs and disks."""
        return {*self.pool.records("VM"), *self.pool.records("VDI")}

    def restart_leader(self) -> None:
        """Kill the only master, and wait until it has returned and continued its work."""
        cluster = self.pool.cluster
        cluster.kill_master(cluster.masters[0])
        self.pool.loop.call_soon(cluster.start_master, cluster.masters[0])
        self.pool.wait(60.0)
        self.pool.log_in()

    def serve(self, module: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
        """Become the client of the CLI commands in `module`."""
        monkeypatch.setattr(module, "pool_session", lambda _: nullcontext(self))


def after_each_death(
    prepare: Callable[[SimulatedClient], Callable[[], object]],
) -> Iterator[SimulatedClient]:
    """Kill an action after each of its calls, each time in a new pool, and yield the settled pool.

    `prepare` sets a pool up, and returns the action. The last result is that of a complete run.
    """
    for calls in count():
        with two_teams() as teams:
            client = SimulatedClient(teams)
            action, is_complete = prepare(client), True
            client.calls_left = calls
            try:
                action()
            except Killed:
                is_complete = False
            client.calls_left = -1
            teams.pool.wait(30.0)
            yield client
            assert not [*teams.defects, *teams.pool.cluster.internal_errors]
        if is_complete:
            return
