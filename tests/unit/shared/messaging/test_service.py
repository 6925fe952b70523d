"""A closed service handles no more requests."""

import asyncio

from nats.aio.client import Client
from nats.aio.msg import Msg

from shared.messaging.service import CONCURRENT_HANDLERS_MAX, Service
from vmpool.simulator.world.virtual_time import run_virtual


def test_a_closed_service_drops_waiting_and_late_requests() -> None:
    """Otherwise a master would handle them with the state of an earlier term."""
    handled = set[bytes]()

    async def handle(_subject: str, data: bytes) -> None:
        handled.add(data)
        await asyncio.sleep(60)

    async def run() -> None:
        client = Client()
        service = Service(handle, client.publish)
        for request in [Msg(client, data=b"running")] * CONCURRENT_HANDLERS_MAX:
            await service.on_request(request)
        waiting = asyncio.create_task(service.on_request(Msg(client, data=b"waiting")))
        await asyncio.sleep(1)

        await service.close()
        await waiting
        await service.on_request(Msg(client, data=b"late"))
        await asyncio.sleep(1)

    run_virtual(run())
    assert handled == {b"running"}
