"""`vmpool site failover` keeps the start order, and no guest can block it."""

from collections.abc import Iterator
from typing import Any, cast

import pytest

from shared.xenapi.jobs import FAILOVER_WAIT_S_MAX, SAME_ORDER_WAIT_S_MAX
from shared.xenapi.refs import derive
from vmpool.backup.site import start_order
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress

HANG_S = 2 * FAILOVER_WAIT_S_MAX


class Site:
    """Replaces the pool's client and the module `time`."""

    def __init__(self) -> None:
        self.now = 0.0

    def call(self, _method: str) -> dict[str, Any]:
        return {"anna": {"scope": ["tag:web"]}}

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def start_times(self, **vms: dict[str, Any]) -> dict[str, float]:
        """Fail over VMs with these settings, and return when each has started."""
        started = {}

        def fail_over(name: str, record: Any) -> Iterator[None]:
            while self.now < record.get("shutdown_s", 0):
                yield
            started[name] = self.now

        plain = {
            "name_label": "",
            "order": "0",
            "start_delay": "0",
            "tags": [],
            "groups": [],
            "other_config": {},
            "held_replica": {},
        }
        records: list[Any] = [
            (name, {**plain, "uuid": derive(name, "VM"), **x}) for name, x in vms.items()
        ]
        client = cast("PoolClient", self)
        start_order.run_in_start_order(client, BackgroundProgress(), records, fail_over)
        return started


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(start_order, "time", made := Site())
    return made


def needing(name: str) -> dict[str, Any]:
    return {"other_config": {"needs": derive(name, "VM")}}


def test_a_hanging_guest_delays_only_its_own_scope_for_a_limited_time(site: Site) -> None:
    assert site.start_times(
        hanging={"shutdown_s": HANG_S, "tags": ["web"]},
        peer={"tags": ["web"]},
        later={"tags": ["web"], "order": "1"},
        other={"order": "1"},
        foreign={"tags": ["web"], "held_replica": {"source": "rome"}},
        needy=needing("hanging") | {"order": "1"},
    ) == {
        "other": 0,
        "foreign": 0,
        "peer": SAME_ORDER_WAIT_S_MAX,
        "later": FAILOVER_WAIT_S_MAX,
        "hanging": HANG_S,
        "needy": HANG_S,
    }


def test_delays_are_observed_up_to_the_limit(site: Site) -> None:
    assert site.start_times(
        last={"order": "-1", "start_delay": "600"},
        db={"start_delay": "600"},
        dns={},
        app={"order": "1", "start_delay": str(2**40)},
    ) == {"db": 0, "dns": 0, "app": 600, "last": FAILOVER_WAIT_S_MAX}
    assert site.now == FAILOVER_WAIT_S_MAX


def test_dependencies_override_the_order_and_a_cycle_blocks_nothing(site: Site) -> None:
    started = site.start_times(app=needing("db"), db={"order": "5"}, a=needing("b"), b=needing("a"))
    assert (list(started), site.now) == (["a", "b", "db", "app"], 0)
