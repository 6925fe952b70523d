"""A master that has won the election keeps the leader key while it reads the rest of the log."""

import asyncio
from pathlib import Path
from typing import Final

import pytest

from pool_master.shell.election.leadership import SILENCE_S
from pool_master.shell.leader.master import CATCH_UP_TIMEOUT_S, Master
from pool_master.shell.log.follower import Follower
from simulator.scenarios.player import play
from simulator.scenarios.reader import load_scenario

SCENARIO: Final = """
title = "The leader and a host die, and the next leader's first read of the log is slow"
pool = {{ ha = true, tolerate = 1, masters = 3, timeout = 10 }}
vms.web = {{ on = "host1", ha_restart_priority = "restart" }}
steps = [
    {{ at = "30s", do = "kill leader" }},
    {{ do = "power-cut host1" }},
    {{ by = "{by_s}s", web = "Running off host1", "log.MasterElected" = 1 }},
]
"""


@pytest.mark.parametrize(
    ("delay_s", "elections", "by_s"),
    [(2 * SILENCE_S, 1, 58), (10 * CATCH_UP_TIMEOUT_S, 2, 85)],
    ids=["slow", "never answered"],
)
def test_a_new_leader_is_replaced_only_if_it_cannot_read_the_log_at_all(
    delay_s: float, elections: int, by_s: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    winners: list[Follower] = []
    campaign, catch_up = Master._campaign, Follower.catch_up

    async def record_winner(master: Master) -> bool:
        has_won = await campaign(master)
        winners.append(master._follower)
        return has_won

    async def delay_second_winner(follower: Follower) -> int:
        if winners[1:] == [follower]:
            await asyncio.sleep(delay_s)
        return await catch_up(follower)

    monkeypatch.setattr(Master, "_campaign", record_winner)
    monkeypatch.setattr(Follower, "catch_up", delay_second_winner)
    file = tmp_path / "takeover.toml"
    file.write_text(SCENARIO.format(by_s=by_s))
    played = play(load_scenario(str(file)))
    assert played.is_passed, str(played)
    assert len(winners) == 1 + elections
