"""Whether the pool can do without a machine that is shut down, and when a tiebreaker powers off."""

import asyncio
import math
from contextlib import nullcontext
from dataclasses import dataclass
from functools import reduce
from typing import Any

import pytest

from shared.process.event_loop import loop_time
from vmpool.client.errors import ApiError, Unreachable
from vmpool.machine.config.plan import Machine, admit, new_plan
from vmpool.machine.jobs import shutdown
from vmpool.machine.jobs.shutdown import NO_LEADER_TIMEOUT_S, TiebreakerShutdown, would_lose_quorum
from vmpool.simulator.world.virtual_time import virtual

WHOLE = {"log_store_state": "complete", "state": "standby"}
BEHIND = {"log_store_state": "behind", "state": "standby"}
AWAY = {"log_store_state": "behind", "state": "unreachable"}
NO_COPY = {"log_store_state": "none", "state": "standby"}


@pytest.mark.parametrize(
    ("masters", "is_needed"),
    [
        ({"n1": WHOLE, "n2": WHOLE, "n3": WHOLE}, False),
        ({"n1": WHOLE, "n2": WHOLE, "n3": AWAY}, True),
        ({"n1": WHOLE, "n2": WHOLE, "n3": BEHIND}, True),
        ({"n1": AWAY, "n2": WHOLE, "n3": WHOLE}, False),
        ({"n1": WHOLE, "n2": NO_COPY}, True),
        ({"n1": NO_COPY, "n2": WHOLE}, False),
        ({"n1": NO_COPY}, True),
    ],
)
def test_a_machine_is_needed_if_too_few_complete_copies_of_the_log_are_left(
    masters: dict[str, dict[str, str]], *, is_needed: bool
) -> None:
    assert would_lose_quorum(masters, "n1") == is_needed


@dataclass
class FakePool:
    """A pool with one host, whose changes are timed in seconds from the tiebreaker's first call."""

    is_expired: bool = False
    host_off_s: float = math.inf
    host_enabled_s: float = math.inf
    no_leader_s: tuple[float, float] = (math.inf, math.inf)
    began_at: float = 0.0
    confirmations: int = 0

    async def call(self, method: str, *_arguments: Any) -> Any:
        await asyncio.sleep(0)
        passed_s = loop_time() - self.began_at
        if self.no_leader_s[0] <= passed_s < self.no_leader_s[1]:
            raise Unreachable("no leader")
        if method == "pool.confirm_machine_shutdown":
            self.confirmations += 1
            if self.is_expired:
                raise ApiError(["OPERATION_NOT_ALLOWED", "expired"])
        is_pending = self.is_expired or not self.confirmations
        return {
            "pool.get_all": ["pool"],
            "pool.get_machine_shutdowns": {"pi": "30"} if is_pending else {},
            "host.get_all_records": {
                "h": {"metrics": "m", "enabled": passed_s >= self.host_enabled_s}
            },
            "host_metrics.get_all_records": {"m": {"live": passed_s < self.host_off_s}},
        }.get(method)


@pytest.mark.parametrize(
    ("pool", "off_after_s"),
    [
        pytest.param(FakePool(host_off_s=90), 90, id="the last host is off"),
        pytest.param(
            FakePool(no_leader_s=(90, math.inf)), 90 + NO_LEADER_TIMEOUT_S, id="no quorum"
        ),
        pytest.param(FakePool(no_leader_s=(10, 40), host_off_s=200), 200, id="an election"),
        pytest.param(FakePool(host_enabled_s=30, host_off_s=90), None, id="cancelled"),
        pytest.param(FakePool(), None, id="a host stays on"),
        pytest.param(FakePool(is_expired=True, host_off_s=0), None, id="an old request"),
    ],
)
@virtual
async def test_a_tiebreaker_powers_off_only_when_the_pool_no_longer_needs_it(
    pool: FakePool, off_after_s: float | None
) -> None:
    powered_off_s: list[float] = []

    async def power_off() -> None:
        powered_off_s.append(loop_time() - pool.began_at)

    pool.began_at, shutdown = loop_time(), TiebreakerShutdown(pool.call, "pi", power_off)
    for _ in range(3):
        await shutdown.poll()

    assert powered_off_s == ([] if off_after_s is None else [pytest.approx(off_after_s, abs=4)])
    assert pool.confirmations == 1


@dataclass
class SlowLeader:
    """A pool that has lost n3, and a clock. No call is answered until `responds_at_s`."""

    responds_at_s: float
    now_s: float = 0.0
    is_paused: bool = False

    def call(self, method: str, *_arguments: Any) -> Any:
        if self.now_s < self.responds_at_s:
            self.sleep(shutdown.RESPONSE_TIMEOUT_S)
            raise Unreachable("no response")
        self.is_paused |= method == "pool.pause_ha"
        masters = {"n1": WHOLE, "n2": WHOLE, "n3": AWAY}
        return masters if method == "pool.get_masters" else {"pool": {"ha_enabled": True}}

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


@pytest.mark.parametrize(
    ("responds_at_s", "running", "is_paused", "delay_s_max"),
    [(30, "n1 n2", True, 50), (math.inf, "n1 n2", False, 90), (math.inf, "n1", False, 20)],
)
def test_a_shutdown_waits_for_the_pause_while_a_leader_is_possible(
    monkeypatch: pytest.MonkeyPatch,
    responds_at_s: float,
    running: str,
    *,
    is_paused: bool,
    delay_s_max: float,
) -> None:
    leader = SlowLeader(responds_at_s)
    monkeypatch.setattr(shutdown, "time", leader)
    monkeypatch.setattr(shutdown, "open_client", lambda *_, **__: nullcontext(leader))
    monkeypatch.setattr(shutdown, "ha_pause_notice", lambda _: "")
    monkeypatch.setattr(shutdown, "_accepts_nats_clients", running.split().__contains__)
    machines = [Machine(name=name, address=name) for name in ("n1", "n2", "n3")]
    shutdown.pause_ha_before_shutdown(reduce(admit, machines, new_plan("lab", 3)), machines[0])
    assert leader.is_paused == is_paused
    assert leader.now_s <= delay_s_max
