"""An agent takes nothing from the masters of a build before 0.2.0.

Those masters extend leases without a leader, and a leader of this version does not wait for such
extensions. A host that accepted one could run a guest that the pool has restarted elsewhere.
"""

from typing import Any

import anyio
import pytest
from structlog.testing import capture_logs

from shared.messaging.bus import BusUnavailable
from shared.protocol.codec import encode
from shared.protocol.messages import CommandBatch
from tests.support.agents import FENCE_S, HOST, LEASE_S, POOL, VM, pool_of, seconds_until_fenced
from vmpool.simulator.world.virtual_time import virtual

EXTENSION = {"type": "LeaseHeld", "hold_s": 60.0}
GRANT = {"type": "LeaseGranted", "term": 9, "lease_s": 60.0, "fence_s": 3.0, "report_version": 1}
REMOVAL = {"type": "LeaseRefused", "term": 9, "reason": "forgotten"}


@pytest.mark.parametrize("reply", [EXTENSION, GRANT], ids=["extension", "grant"])
@virtual
async def test_an_earlier_master_does_not_delay_self_fencing(reply: dict[str, Any]) -> None:
    async with pool_of(2) as pool:
        pool.network.reaches = lambda *_: False
        pool.leader.reply = encode(reply)
        assert await seconds_until_fenced(pool) <= LEASE_S + FENCE_S


@virtual
async def test_an_earlier_leader_is_reported_and_cannot_stop_a_guest() -> None:
    async with pool_of(1) as pool:
        with capture_logs() as lines:
            pool.leader.reply = encode(REMOVAL)
            await anyio.sleep(30.0)
        assert any("runbook/upgrade.md" in line.get("why", "") for line in lines)
        assert pool.running() == [VM]


@virtual
async def test_the_commands_of_an_earlier_leader_are_not_received() -> None:
    async with pool_of(1) as pool:
        subject, batch = f"vmpool.{POOL}.host.{HOST}.commands", encode(CommandBatch(commands=()))
        with pytest.raises(BusUnavailable):
            await pool.leader.bus.request(subject, batch, timeout_s=1.0)
