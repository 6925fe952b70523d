"""The masters' plans follow the pool's event consumers, and never undo a revocation."""

from functools import reduce
from itertools import permutations
from typing import Any, Final, cast

import pytest

from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    Plan,
    merge,
    new_plan,
    public_view,
    with_consumers,
)
from vmpool.machine.jobs.consumers import fetch_consumer_changes

EMPTY: Final = new_plan("pool", 3)


class FakePool:
    """The consumers of a pool. A subject's reference is its UUID."""

    def __init__(self, *consumers: str) -> None:
        self.consumers = list(consumers)

    def call(self, method: str, uuid: str = "") -> Any:
        if method == "subject.destroy":
            self.consumers.remove(uuid)
        return list(self.consumers) if method == "subject.get_consumers" else uuid

    def polled_by(self, plan: Plan) -> Plan:
        return fetch_consumer_changes(cast("Any", self), plan)(plan)


def test_a_master_that_missed_a_revocation_cannot_undo_it() -> None:
    outdated = FakePool("a", "b").polled_by(EMPTY)
    current = FakePool("b", "c").polled_by(outdated)
    for plans in permutations((EMPTY, outdated, current)):
        assert reduce(merge, plans).consumer_logins.keys() == {"consumer-b", "consumer-c"}


def test_a_consumer_that_returns_with_a_restored_log_is_revoked_again() -> None:
    restored = FakePool("a", "b")
    plan = restored.polled_by(with_consumers(EMPTY, added=["newer"], revoked=["a"]))
    assert plan.consumers == restored.consumers == ["b"]


def test_a_consumer_that_is_merged_during_the_poll_is_not_revoked() -> None:
    change = fetch_consumer_changes(cast("Any", FakePool()), EMPTY)
    assert change(with_consumers(EMPTY, added=["new"])).consumers == ["new"]


def test_a_host_learns_nothing_about_consumers() -> None:
    host = Machine(name="n4", address="10.0.0.4")
    assert public_view(with_consumers(EMPTY, added=["a"]), host).consumer_logins == {}


def test_a_uuid_cannot_add_settings_to_nats_conf() -> None:
    with pytest.raises(DeployError):
        FakePool("a { users: [] }").polled_by(EMPTY)
