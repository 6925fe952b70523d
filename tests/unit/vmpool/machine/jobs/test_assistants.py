"""When a standby's machine starts and stops the worker that assists in a backup run."""

import asyncio
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import replace

from tests.unit.vmpool.machine.jobs.queues import TARGET, Pool, a_work
from vmpool.machine.jobs import assistants
from vmpool.machine.jobs.assistants import Assistants


class Leader(Pool):
    """The leader's queue, as a machine sees it whose own master is in TARGET."""

    target, server = TARGET, "http://leader"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.assistants = Assistants(self.leaders)

    def disconnect(self) -> None:
        pass

    async def poll_until(self, name: str = "") -> None:
        async with asyncio.timeout(300):
            while True:
                await self.assistants.poll(cast("Any", self), self._group)
                await asyncio.sleep(0.01)
                if not name or self.has(name):
                    return


@pytest.fixture
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Leader:
    monkeypatch.setattr(assistants, "POLL_INTERVAL_S", 0.01)
    return Leader(tmp_path)


async def test_only_a_standby_assists_and_only_a_run_that_needs_it(leader: Leader) -> None:
    async with leader.served(replace(a_work("run"), needs_assistants=True), a_work("other")):
        leader.server = TARGET.servers[0]
        await leader.poll_until()
        assert not leader.assistants._listed_at
        leader.server = Leader.server
        await leader.poll_until("run begun")
        assert [*leader.assistants._listed_at] == ["run"]
        leader.assistants._listed_at["run"] = float("-inf")


async def test_a_worker_is_stopped_when_its_lease_has_ended(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with leader.served(replace(a_work("run"), needs_assistants=True)):
        await leader.poll_until("run begun")
        leader.is_away = True
        await leader.poll_until()
        assert not leader.has("run stopped")
        monkeypatch.setattr(assistants, "LEASE_S", 0.0)
        await leader.poll_until("run stopped")
