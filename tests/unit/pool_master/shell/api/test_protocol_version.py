"""A pool and its clients recognise each other's builds before a session exists."""

from shared.protocol.version import PROTOCOL_VERSION, PROTOCOL_VERSION_METHOD
from tests.support.logins import LoginPool


async def test_the_protocol_version_needs_no_session() -> None:
    pool = await LoginPool().start_leader()
    assert await pool.call(PROTOCOL_VERSION_METHOD) == str(PROTOCOL_VERSION)


async def test_the_cli_and_the_sites_of_an_earlier_build_cannot_log_in() -> None:
    pool = await LoginPool().start_leader()
    refusal = await pool.refusal("session.login_with_password", "root", "secret", "2.21", "vmpool")
    assert refusal.startswith("OPERATION_NOT_ALLOWED the client is from a build before")
