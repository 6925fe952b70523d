"""Clients of two linked simulated pools, which `vmpool site` uses like real clients."""

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

import orjson

from shared.protocol.requests.transfer import CHUNK_BYTES_MAX
from vmpool.client.errors import ApiError, Unreachable
from vmpool.client.pool_client import PoolClient
from vmpool.client.settings import Target
from vmpool.simulator.clients import client as simulated
from vmpool.simulator.clients.client import Session
from vmpool.simulator.world.http_requests import HttpRequest, send_request
from vmpool.simulator.world.port import ConnectionDropped

if TYPE_CHECKING:
    from tests.sim.two_sites import Pool, TwoSites

TURNS_S_MAX: Final = 60


@dataclass(slots=True)
class Link:
    """The network link between the pools, which fails after a number of calls.

    `is_heard` says whether the last call arrives. The link stays down until it is repaired.
    """

    calls_left: int | None = None
    is_heard: bool = False

    def use(self) -> bool:
        """Return whether the answer to this call will arrive.

        Raises:
            Unreachable: the call itself does not.
        """
        if self.calls_left is None:
            return True
        self.calls_left -= 1
        if self.calls_left > 0:
            return True
        if self.calls_left == 0 and self.is_heard:
            return False
        raise Unreachable("the link is broken")


def target_of(name: str) -> Target:
    """Return how to log in to the pool of this name."""
    return Target(servers=(name,), user="root", password="", ca_file="", is_insecure=False)


class SitesClient(PoolClient):
    """A client of one of the pools, on a machine of one of them."""

    def __init__(self, sites: TwoSites, pool: Pool, session: Session | None = None) -> None:
        super().__init__(target_of(pool.name))
        self.pool, self.session = pool, session or pool.session
        self._sites = sites

    def call(self, method: str, *parameters: Any) -> Any:
        """Make a call, over the link if the pool is the other one."""
        values = orjson.loads(orjson.dumps(parameters))
        return self._reach(self.session.call(method, *values))

    def transfer(self, path: str, query: dict[str, str], body: bytes = b"") -> bytes:
        """Import or export a disk."""
        parts = tuple(
            body[at : at + CHUNK_BYTES_MAX] for at in range(0, len(body), CHUNK_BYTES_MAX)
        )
        return bytes(self._reach(self._exchange(path, query, parts)))

    async def _exchange(self, path: str, query: dict[str, str], parts: tuple[bytes, ...]) -> bytes:
        address, session = await self.session.leader_connection()
        asked = urlencode({**query, "session_id": session})
        request = HttpRequest(path=path, query=asked, parts=parts)
        answer = await send_request(self.pool.cluster, address, request)
        if answer.status != 200:
            raise simulated.Refused(bytes(answer.body).decode().split())
        return bytes(answer.body)

    def _reach(self, asking: Coroutine[Any, Any, Any]) -> Any:
        is_remote = self.pool is not self._sites.at
        try:
            is_answered = not is_remote or self._sites.link.use()
            answer = self._sites.run(asking)
        except simulated.Refused as refused:
            raise ApiError(refused.description) from refused
        except (ConnectionDropped, simulated.Unreachable) as error:
            raise Unreachable(str(error)) from error
        finally:
            asking.close()
        if not is_answered:
            raise Unreachable("the link has broken")
        return answer

    def login(self) -> None:
        """Be logged in."""

    def logout(self) -> None:
        """Do nothing: the next client has the same session."""

    def disconnect(self) -> None:
        """Do nothing: sessions find the next leader."""


class Onlooker(SitesClient):
    """Sees a pool as it is, also while its masters take turns."""

    def call(self, method: str, *parameters: Any) -> Any:
        """Return the response of the next leader, retrying while the pool is unreachable."""
        for _ in range(TURNS_S_MAX):
            try:
                return super().call(method, *parameters)
            except Unreachable:
                self._sites.run(asyncio.sleep(1.0))
        return super().call(method, *parameters)
