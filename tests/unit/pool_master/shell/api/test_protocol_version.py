"""Clients of release 0.3.0 ask for the protocol version before they log in."""

from shared.protocol.version import PROTOCOL_VERSION, PROTOCOL_VERSION_METHOD
from tests.support.logins import LoginPool


async def test_the_protocol_version_needs_no_session() -> None:
    pool = await LoginPool().start_leader()
    assert await pool.call(PROTOCOL_VERSION_METHOD) == str(PROTOCOL_VERSION)
