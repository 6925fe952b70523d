"""A simulated host's NATS connection, restricted to the permissions of a real host account.

An agent that exceeds the permissions in vmpool/machine/config/nats_config.py fails the simulation,
because it would get no response in a real pool.
"""

from collections.abc import Callable
from typing import TypeVar

from shared.messaging.bus import Handler
from shared.messaging.topics import Topics
from vmpool.simulator.memory.bus import MemoryService
from vmpool.simulator.world.ports import ProcessBus, WorldBroker
from vmpool.simulator.world.processes import Process

T = TypeVar("T")


class HostBus(ProcessBus):
    """The NATS connection of the host `uuid`. Fault rules refer to it by `name`."""

    def __init__(
        self, broker: WorldBroker, name: str, process: Process, *, topics: Topics, uuid: str
    ) -> None:
        super().__init__(broker, name, process)
        self._request_subjects = (topics.lease(uuid), topics.reports(uuid))
        self._subscribe_subjects = (topics.commands(uuid), topics.requests(uuid))

    async def serve(self, subject: str, handler: Handler) -> MemoryService:
        assert subject in self._subscribe_subjects, (
            f"the account of {self.name} may not subscribe to {subject}"
        )
        return await super().serve(subject, handler)

    async def request(self, subject: str, data: bytes, *, timeout_s: float) -> bytes:
        assert subject in self._request_subjects, (
            f"the account of {self.name} may not send requests to {subject}"
        )
        return await super().request(subject, data, timeout_s=timeout_s)

    async def run_write(self, subject: str, compute: Callable[[], T], timeout_s: float) -> T:
        del compute, timeout_s
        raise AssertionError(f"the account of {self.name} may not write to {subject}")

    async def run_read(self, subject: str, compute: Callable[[], T], timeout_s: float) -> T:
        del compute, timeout_s
        raise AssertionError(f"the account of {self.name} may not read {subject}")
