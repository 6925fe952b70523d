"""A session does only what its role allows."""

import pytest

from pool_master.shell.http.calls import Failure, Success
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.peers import Remote
from shared.xenapi.errors import SessionInvalid
from tests.support.facts import VM
from tests.unit.pool_master.shell.api.callers import PEER, Leader


@pytest.mark.parametrize("prefix", ["", "Async."])
async def test_a_read_only_user_changes_nothing(prefix: str) -> None:
    leader = Leader()
    session = await leader.log_in("rita")
    assert await leader.call("VM.get_power_state", session, VM) == Success("Halted")
    refused = await leader.call(f"{prefix}VM.destroy", session, VM)
    assert isinstance(refused, Failure)
    assert refused.description[:2] == ["RBAC_PERMISSION_DENIED", "VM.destroy"]


async def test_no_user_can_get_the_session_of_another() -> None:
    """The log names sessions by UUID, because a session's reference is enough to use it."""
    leader = Leader()
    ritas, roots = await leader.log_in("rita"), await leader.log_in("root")
    uuid = leader.sessions.use(roots).uuid
    refused = await leader.call("session.get_by_uuid", ritas, uuid)
    assert refused == Failure(["UUID_INVALID", "session", uuid])
    assert await leader.call("session.get_by_uuid", roots, uuid) == Success(roots)


async def test_metrics_require_valid_credentials() -> None:
    leader = Leader()
    leader.api.leader.followed_pool = lambda: leader.writer.pool
    token = HttpCredentials(session=await leader.log_in("rita"))
    password = HttpCredentials(user="rita", password="secret")
    for allowed in (token, password):
        await leader.api.authorize_metrics(allowed, PEER)
    await leader.api.authorize_metrics(HttpCredentials(), Remote(address="127.0.0.1"))
    for refused in (HttpCredentials(), HttpCredentials(session="OpaqueRef:x")):
        with pytest.raises(SessionInvalid):
            await leader.api.authorize_metrics(refused, PEER)
