"""An in-process pool with the VMs of two teams, and users with scoped roles."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, cast

from pool_master.shell.api.dispatch import Api
from pool_master.shell.http.calls import Call, Failure, Success
from pool_master.shell.http.peers import Remote
from shared.xenapi.enums import Role
from shared.xenapi.refs import role_ref
from tests.fuzz.pools import NEW_DISK, NEW_DRIVE, FuzzedPool, fuzzed_pool
from vmpool.simulator.clients.client import NEW_VM

# Part of the name of every object that users with the scope `WEB` must not see.
SECRET: Final = "not-for-anna"
WEB: Final = "tag:web"
PEER: Final = Remote(address="192.0.2.7")
CALL_TIMEOUT_S: Final = 30.0


class User:
    """A user who is logged in with a token."""

    def __init__(self, teams: Teams, token: str) -> None:
        self._teams, self.token = teams, token
        self.log_in()

    def log_in(self) -> None:
        """Begin a new session."""
        response = self._send("session.login_with_password", ["", self.token])
        assert isinstance(response, Success), response
        self.session = str(response.value)

    def try_call(self, method: str, *values: Any) -> Success | Failure | None:
        """Return the response to a call, or None if it times out."""
        return self._send(method, [self.session, *values])

    def call(self, method: str, *values: Any) -> Any:
        """Return the result of a call that succeeds."""
        response = self.try_call(method, *values)
        assert isinstance(response, Success), response
        return response.value

    def refusal(self, method: str, *values: Any) -> list[str]:
        """Return the error of a call that fails."""
        response = self.try_call(method, *values)
        assert isinstance(response, Failure), response
        return [*response.description]

    def _send(self, method: str, parameters: list[Any]) -> Success | Failure | None:
        async def make() -> Success | Failure | None:
            try:
                async with asyncio.timeout(CALL_TIMEOUT_S):
                    return await self._teams.api.call(
                        Call(method=method, parameters=parameters), PEER
                    )
            except TimeoutError:
                return None

        response: Success | Failure | None = self._teams.pool.run(make())
        return response


class Teams(FuzzedPool):
    """A pool with the VM `web`, tagged "web", and the VM `db`, tagged "db"."""

    def __init__(self, seed: int = 1) -> None:
        super().__init__(seed)
        (pool,) = self.pool.records("pool")
        self.pool.call("pool.set_default_SR", pool, self.pool.sr)
        self.network = next(iter(self.pool.records("network")))
        self.web = self.new_vm("web", tags=["web"])
        self.db = self.new_vm(SECRET, tags=["db"])

    @property
    def api(self) -> Api:
        """The leader's API."""
        api = self.pool.cluster.masters[0].api
        assert api is not None
        return api

    def new_vm(self, name: str, **settings: Any) -> str:
        """Return a new VM with a disk and a network interface."""
        call = self.pool.call
        vm = call("VM.create", {**NEW_VM, "name_label": name, **settings})
        disk = call("VDI.create", {**NEW_DISK, "SR": self.pool.sr, "name_label": name})
        call("VBD.create", {**NEW_DRIVE, "VM": vm, "VDI": disk})
        nic = {"device": "0", "MAC": "", "MTU": "1500", "other_config": {}}
        qos: dict[str, Any] = {"qos_algorithm_type": "", "qos_algorithm_params": {}}
        call("VIF.create", {**nic, **qos, "VM": vm, "network": self.network})
        return str(vm)

    def disk_of(self, vm: str) -> str:
        """Return a VM's first disk."""
        return str(self.pool.record("VBD", self.pool.record("VM", vm)["VBDs"][0])["VDI"])

    def user(self, name: str, role: Role, *scope: str) -> User:
        """Create a token with this role and scope, and return a user who is logged in with it."""
        parameters = (name, role_ref(role), "29991231T00:00:00Z", list(scope))
        return User(self, self.pool.call("subject.create_token", *parameters))


@contextmanager
def two_teams(seed: int = 1) -> Iterator[Teams]:
    """Run a `Teams` pool during the block."""
    with fuzzed_pool(seed, Teams) as teams:
        yield cast("Teams", teams)
