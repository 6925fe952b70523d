"""Runs the leader's controllers on an `Example` pool."""

from collections.abc import Callable

from pool_master.core.alerts.resolution import decide_resolved_alerts
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.state.alert import Alert
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import decode_pool, encode_pool
from shared.protocol.codec import datetime_from_us
from tests.support.facts import MASTER
from tests.support.spec import Example

ROUNDS_MAX = 50


def context_of(example: Example) -> Context:
    """Return the context for a controller run by the leader at the example's current time."""
    now = datetime_from_us(example.now_us)
    return Context(command_id=f"look/{example.pool.sequence}", now=now, actor=MASTER, label="look")


def run_until_stable(
    example: Example, *controllers: Callable[[Pool, Context], list[ev.Event]]
) -> None:
    """Run the controllers and record their events until they produce no more.

    Each run gets a state that was restored from its encoded form, as on a new leader. An
    INTERNAL_ERROR alert fails the test.
    """
    for _ in range(ROUNDS_MAX):
        before = example.pool.sequence
        for decide in controllers:
            pool = decode_pool(encode_pool(example.pool))
            example.record(decide(pool, context_of(example)), MASTER)
        assert alerts(example, "INTERNAL_ERROR") == []
        if example.pool.sequence == before:
            return
    raise AssertionError("the controllers do not converge")


def alerts(example: Example, name: str) -> list[str]:
    """Return the bodies of the pool's alerts that have this name."""
    return [alert.body for alert in example.pool.alerts.values() if alert.name == name]


def active_alerts(example: Example, name: str = "") -> list[Alert]:
    """Let the leader resolve alerts, and return the active ones, or those with this name."""
    example.record(decide_resolved_alerts(example.pool, context_of(example)), MASTER)
    return [x for x in example.pool.alerts.values() if x.is_active and name in {"", x.name}]
