"""Real masters and agents on a simulated network, whose wall clocks jump and disagree."""

from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from typing import Any, cast

import pytest

from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.log.replica import LogReplica
from shared.protocol.codec import datetime_from_us
from vmpool.simulator.clients.client import Client, Refused
from vmpool.simulator.memory.replica import MemoryLogReplica
from vmpool.simulator.runs.stepped import SteppedWorld
from vmpool.simulator.world.cluster import MasterNode

MONTH = timedelta(days=30)
SETTLE_S = 20.0


@pytest.fixture
def world() -> Iterator[SteppedWorld]:
    with closing(SteppedWorld(hosts=2, masters=2, vms=1)) as world:
        world.wait(5.0)
        yield world
        assert world.recover() == []
        assert world.problems() == []


def call(world: SteppedWorld, method: str, *values: Any) -> Any:
    client = Client(world.cluster, world.checks, "operator", vms_max=0)
    return world.loop.run_until_complete(client.session.call(method, *values))


def set_clocks(world: SteppedWorld, skew: timedelta) -> None:
    world.cluster.hosts_skew = skew
    for master in world.cluster.masters:
        master.skew = skew


def leader(world: SteppedWorld) -> MasterNode:
    assert world.cluster.leader is not None
    return world.cluster.leader


def clock_alerts(world: SteppedWorld) -> list[str]:
    alerts = [x for x in world.checks.pool.alerts.values() if "CLOCK" in x.name]
    assert all("clock" in alert.body for alert in alerts)
    return [alert.name for alert in alerts]


def hold(world: SteppedWorld) -> str:
    return world.checks.pool.record.retention_hold


def pool_offset(world: SteppedWorld) -> timedelta:
    call(world, "VM.set_name_description", world.vms[0], str(world.loop.time()))
    true_time = world.cluster.beginning + timedelta(seconds=world.loop.time())
    return datetime_from_us(world.checks.pool.time_us) - true_time


@pytest.mark.parametrize("skew", [MONTH, -MONTH])
def test_the_pool_follows_all_clocks_away_and_back(world: SteppedWorld, skew: timedelta) -> None:
    set_clocks(world, skew)
    world.wait(SETTLE_S)
    assert "jumped" in hold(world)
    assert abs(pool_offset(world) - skew) < timedelta(seconds=5)

    set_clocks(world, timedelta())
    world.wait(SETTLE_S)
    assert abs(pool_offset(world)) < timedelta(seconds=5)
    assert (hold(world), clock_alerts(world)) == ("", ["POOL_CLOCK_SUSPECT", "POOL_CLOCK_OK"])


def test_a_confirmation_immediately_after_a_jump_ends_the_hold(world: SteppedWorld) -> None:
    set_clocks(world, timedelta(days=1))
    call(world, "pool.confirm_time")
    world.wait(SETTLE_S)
    assert (hold(world), world.checks.pool.record.clock.step_count) == ("", 1)


@pytest.mark.parametrize("skew", [MONTH, -MONTH])
def test_a_jump_while_no_master_runs_is_found_in_the_log(
    world: SteppedWorld, skew: timedelta
) -> None:
    async def restart() -> None:
        for master in world.cluster.masters:
            world.cluster.kill_master(master)
        set_clocks(world, skew)
        for master in world.cluster.masters:
            world.cluster.start_master(master)

    world.loop.run_until_complete(restart())
    world.wait(SETTLE_S)
    assert "30 days" in hold(world)
    assert abs(pool_offset(world) - skew) < timedelta(seconds=5)


def test_a_leader_that_disagrees_with_the_others_holds_retention(world: SteppedWorld) -> None:
    leader(world).skew += timedelta(minutes=2)
    world.wait(150.0)  # Longer than the hold for the jump itself.
    assert "differs from the clocks of" in hold(world)
    with pytest.raises(Refused, match="OPERATION_NOT_ALLOWED"):
        call(world, "pool.confirm_time")

    leader(world).skew -= timedelta(minutes=2)
    world.wait(SETTLE_S)
    assert (hold(world), clock_alerts(world)) == ("", ["POOL_CLOCK_SUSPECT", "POOL_CLOCK_OK"])


def test_one_wrong_machine_is_reported_and_does_not_hold_retention(world: SteppedWorld) -> None:
    standby = next(x for x in world.cluster.masters if x is not leader(world))
    standby.skew += MONTH
    world.wait(SETTLE_S)
    assert (hold(world), clock_alerts(world)) == ("", ["HOST_CLOCK_SKEW"])

    standby.skew -= MONTH
    world.wait(SETTLE_S)
    assert clock_alerts(world) == ["HOST_CLOCK_SKEW", "HOST_CLOCK_OK"]


def test_a_search_by_time_ignores_later_events_with_an_earlier_date(world: SteppedWorld) -> None:
    call(world, "VM.set_name_label", world.vms[0], "before")
    world.wait(SETTLE_S)
    moment = (world.cluster.beginning + timedelta(seconds=world.loop.time() - 10)).isoformat()
    position = world.checks.tail.position
    for skew in (-MONTH, timedelta()):
        set_clocks(world, skew)
        world.wait(SETTLE_S)

    node = leader(world)
    assert node.api is not None
    assert node.api.leader.services is not None
    audit = AuditLog(cast("LogReplica", MemoryLogReplica(node.disk)))
    found = audit.position_of(moment, node.api.leader.services.writer)
    assert world.loop.run_until_complete(found) == position


def test_a_step_backwards_does_not_extend_a_session(world: SteppedWorld) -> None:
    set_clocks(world, MONTH)
    client = Client(world.cluster, world.checks, "operator", vms_max=0)
    world.loop.run_until_complete(client.session.call("pool.confirm_time"))
    set_clocks(world, timedelta())
    world.wait(SETTLE_S)

    api = leader(world).api
    assert api is not None
    sessions = api.sessions._entries.values()
    assert max(x.session.last_active for x in sessions) < world.cluster.beginning + MONTH / 2
