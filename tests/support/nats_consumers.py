"""The NATS logins of event consumers: from a plan, or from `vmpool consumer create`."""

import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from nats.aio.client import Client
from nats.errors import Error as NatsError

from pool_master.shell.sessions.credentials import consumer_token, consumer_user
from shared.messaging.nats_bus import Credentials
from tests.support.nats import plain_client
from vmpool.machine.config.plan import Plan

# The UUIDs of two consumers.
CONSUMER: Final = "c0c0c0c0-0000-4000-8000-000000000001"
OTHER_CONSUMER: Final = "c0c0c0c0-0000-4000-8000-000000000002"


def consumer_login(plan: Plan, uuid: str, tls: ssl.SSLContext | None = None) -> Credentials:
    """Return the NATS credentials that `vmpool consumer create` would write."""
    password = consumer_token(uuid, plan.consumer_secret)
    return Credentials(user=consumer_user(uuid), password=password, tls=tls)


def nats_settings(directory: Path) -> dict[str, Any]:
    """Return the NATS settings that `vmpool consumer create` has written to a directory."""
    settings: dict[str, Any] = json.loads((directory / "vmpool.json").read_text())["nats"]
    return settings


@asynccontextmanager
async def connected_consumer(directory: Path, url: str) -> AsyncIterator[Client]:
    """Connect to one nats-server with a consumer's files, without retries or reconnection."""

    async def ignore(_: Exception) -> None:
        """Leave the error to the caller."""

    async with plain_client() as client:
        await client.connect(
            url,
            user=nats_settings(directory)["user"],
            password=(directory / "token").read_text(),
            tls=ssl.create_default_context(cafile=directory / "ca.pem"),
            allow_reconnect=False,
            error_cb=ignore,
        )
        yield client


async def can_read_events(directory: Path, url: str) -> bool:
    """Return whether a consumer can read the last event through the nats-server at `url`."""
    settings = nats_settings(directory)
    try:
        async with connected_consumer(directory, url) as client:
            await client.jetstream().get_last_msg(
                settings["stream"], settings["subject"], direct=True
            )
    except NatsError, OSError:
        return False
    return True
