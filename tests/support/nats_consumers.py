"""Event consumers that a test puts directly into a pool's plan."""

import ssl
from typing import Final

from pool_master.shell.sessions.credentials import consumer_token, consumer_user
from shared.messaging.nats_bus import Credentials
from vmpool.machine.config.plan import Plan

# The UUIDs of two consumers.
CONSUMER: Final = "c0c0c0c0-0000-4000-8000-000000000001"
OTHER_CONSUMER: Final = "c0c0c0c0-0000-4000-8000-000000000002"


def consumer_login(plan: Plan, uuid: str, tls: ssl.SSLContext | None = None) -> Credentials:
    """Return the NATS credentials that `vmpool consumer create` would write."""
    password = consumer_token(uuid, plan.machine_secret)
    return Credentials(user=consumer_user(uuid), password=password, tls=tls)
