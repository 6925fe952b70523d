"""The removal of a voter from JetStream's Raft meta group."""

from unittest.mock import AsyncMock, Mock

import pytest

from shared.messaging.bus import BusUnavailable
from vmpool.machine.log_store.replication import Voter, remove_voter


async def test_only_the_raft_leader_may_leave_its_removal_unconfirmed() -> None:
    silent = Mock(api=AsyncMock(side_effect=BusUnavailable("timed out")))
    assert not await remove_voter(silent, Voter("arbiter", "id", is_current=True, is_leader=True))
    with pytest.raises(BusUnavailable):
        await remove_voter(silent, Voter("arbiter", "id", is_current=True))
