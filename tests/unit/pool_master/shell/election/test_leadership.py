"""A new leader honours the leases of all earlier leaders, even with other timeouts."""

import asyncio
import random
import subprocess
import sys
from collections.abc import Awaitable, Callable

import pytest

from pool_master.core.leases.authority import ISOLATION_TIMEOUT_S, PROMISE_S
from pool_master.core.leases.lease import LeaseTable, LeaseTimes
from pool_master.shell.election.leadership import (
    POLL_INTERVAL_S,
    RENEW_INTERVAL_S,
    TAKEOVER_TIMEOUT_S,
    LeaderKey,
    Leadership,
    has_process_exited,
    own_process_id,
    process_identity,
)
from pool_master.shell.election.registry import LIVENESS_TIMEOUT_S
from pool_master.shell.election.witnesses import Witnesses
from shared.messaging.topics import Topics
from vmpool.simulator.memory.broker import LinkFaults, MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES
from vmpool.simulator.world.virtual_time import run_virtual

TOPICS = Topics("sim")
TIMES = COMPRESSED_TIMES
LONG = LeaseTimes(lease_s=30.0, fence_s=10.0, authority_s=30.0)


class Stage:
    """Masters for one pool's leadership; each answers as a witness of the others."""

    def __init__(self, broker: MemoryBroker) -> None:
        self.broker = broker
        self.serving: dict[str, asyncio.Task[None]] = {}
        self.is_roster_read = True

    def __call__(self, name: str, times: LeaseTimes = TIMES) -> Leadership:
        bus = MemoryBus(self.broker, name)

        def key(of: str) -> MemoryKeyValue:
            return MemoryKeyValue(bus, TOPICS.leader_bucket, of)

        def known() -> list[str]:
            return [other for other in self.serving if other != name and self.is_roster_read]

        me = LeaderKey(master=name, address=name, process=f"{name} lives elsewhere")
        witnesses = Witnesses(bus, TOPICS, name, live_masters=known)
        self.serving[name] = asyncio.create_task(witnesses.serve())
        return Leadership(key("leader"), key("probe"), me, times=times, witnesses=witnesses)

    def lose_store(self, name: str) -> None:
        cut = LinkFaults(is_cut_up=True, is_cut_down=True)
        self.broker.set_faults(cut, client=name, subject=TOPICS.leader_bucket)

    def die(self, name: str) -> None:
        self.serving.pop(name).cancel()


def on_one_key(story: Callable[[Stage], Awaitable[None]]) -> None:
    """Tell a story with candidates for one pool's leadership."""

    async def tell() -> None:
        broker = MemoryBroker(random.Random(1))
        broker.ensure_streams(TOPICS)
        stage = Stage(broker)
        await story(stage)
        for served in stage.serving.values():
            served.cancel()

    run_virtual(tell())


async def led_for(seconds: float, leader: Leadership) -> None:
    keeping = asyncio.create_task(leader.maintain())
    await asyncio.sleep(seconds)
    keeping.cancel()


def clock() -> float:
    return asyncio.get_running_loop().time()


async def stopped_at(follower: Leadership, seconds: float = 2.0) -> float:
    """Elect it, give it a while to ask; gives when its predecessors have stopped granting, as it counts."""
    election = await follower.campaign()
    await led_for(seconds, follower)
    return election.predecessor.stopped_at


def test_an_unresponsive_leader_may_grant_for_its_authority_after_its_last_renewal() -> None:
    async def story(candidate: Stage) -> None:
        await candidate("first").campaign()
        renewed = clock()
        stopped = await stopped_at(candidate("second"))
        assert stopped == pytest.approx(renewed + TIMES.authority_s, abs=0.3)

    on_one_key(story)


async def grants_no_more(leader: Leadership) -> None:
    while leader.may_grant():  # noqa: ASYNC110 - time alone ends it
        await asyncio.sleep(0.1)


async def three_led_by_the_first(candidate: Stage, seconds: float) -> tuple[Leadership, ...]:
    masters = tuple(candidate(name) for name in ("first", "second", "third"))
    # A master that has just begun promises nothing yet.
    await asyncio.sleep(TIMES.authority_s)
    await masters[0].campaign()
    await led_for(seconds, masters[0])
    return masters


def test_a_leader_with_witnesses_grants_no_longer_than_their_promises() -> None:
    async def story(candidate: Stage) -> None:
        _, second, _ = await three_led_by_the_first(candidate, 5.0)
        died = clock()
        candidate.die("first")
        assert died < await stopped_at(second) <= died + PROMISE_S + 0.3

    on_one_key(story)


def test_the_full_authority_counts_if_a_witness_does_not_respond() -> None:
    async def story(candidate: Stage) -> None:
        _, second, _ = await three_led_by_the_first(candidate, 5.0)
        died = clock()
        candidate.die("first")
        candidate.die("third")
        assert await stopped_at(second) >= died - 1.0 + TIMES.authority_s

    on_one_key(story)


def test_a_leader_with_only_one_witness_continues_without_witnesses() -> None:
    """The store's leader may die with the witness: hosts must keep their leases until the store is back."""

    async def story(candidate: Stage) -> None:
        masters = [candidate("first"), candidate("second")]
        await asyncio.sleep(TIMES.authority_s)
        await masters[0].campaign()
        await led_for(5.0, masters[0])
        masters[0].last_host_contact_at = clock
        last = clock()
        await grants_no_more(masters[0])
        assert clock() - last > TIMES.authority_s - 2.0

    on_one_key(story)


def test_an_isolated_leader_soon_stops_granting() -> None:
    """Its key may name no witnesses, as after a master's restart. It would keep its own host from answering the others."""

    async def story(candidate: Stage) -> None:
        first, _ = candidate("first"), candidate("second")
        await first.campaign()
        keeping = asyncio.create_task(first.maintain())
        await asyncio.sleep(5.0)
        candidate.lose_store("first")
        await asyncio.sleep(5.0)
        assert first.may_grant()
        candidate.die("second")
        began = clock()
        await grants_no_more(first)
        assert clock() - began <= ISOLATION_TIMEOUT_S + 0.1
        keeping.cancel()

    on_one_key(story)


def test_a_leader_with_witnesses_grants_through_an_outage_of_the_store_and_no_longer() -> None:
    async def story(candidate: Stage) -> None:
        first, *_ = await three_led_by_the_first(candidate, 5.0)
        keeping = asyncio.create_task(first.maintain())
        await asyncio.sleep(2.0)
        candidate.lose_store("*")
        began = clock()
        await grants_no_more(first)
        assert TIMES.authority_s - 2.0 < clock() - began <= TIMES.authority_s
        assert not first.has_authority()
        keeping.cancel()

    on_one_key(story)


def test_a_leader_grants_through_an_outage_that_began_with_the_death_of_a_witness() -> None:
    """A machine that ran a master and the nats-server that led the store: all other hosts must keep their leases."""

    async def story(candidate: Stage) -> None:
        first, *_ = await three_led_by_the_first(candidate, 5.0)
        keeping = asyncio.create_task(first.maintain())
        await asyncio.sleep(2.0)
        candidate.lose_store("*")
        candidate.die("third")
        began = clock()
        await asyncio.sleep(LIVENESS_TIMEOUT_S)
        # Who lives is in the store, too.
        candidate.is_roster_read = False
        await grants_no_more(first)
        assert TIMES.authority_s - 2.0 < clock() - began <= TIMES.authority_s
        keeping.cancel()

    on_one_key(story)


def test_a_leader_stops_granting_once_its_successor_has_queried_the_witnesses() -> None:
    """It is cut off from the store, and its witnesses are asked what they promised: from then on they promise nothing."""

    async def story(candidate: Stage) -> None:
        first, second, _ = await three_led_by_the_first(candidate, 5.0)
        keeping = asyncio.create_task(first.maintain())
        await asyncio.sleep(2.0)
        candidate.lose_store("first")
        election = await second.campaign()
        leading = asyncio.create_task(second.maintain())
        await asyncio.sleep(2.0)
        assert not first.may_grant()
        assert election.predecessor.stopped_at < clock()
        keeping.cancel()
        leading.cancel()

    on_one_key(story)


def test_a_successor_inherits_the_remaining_wait_for_earlier_leaders() -> None:
    """The first may be cut off with some hosts, and grant them leases long after the second has come and gone."""

    async def story(candidate: Stage) -> None:
        await candidate("first").campaign()
        renewed = clock()
        second = candidate("second")
        await second.campaign()
        await led_for(2.0, second)
        await second.release()
        stopped = await stopped_at(candidate("third"))
        assert stopped == pytest.approx(renewed + TIMES.authority_s, abs=0.5)

    on_one_key(story)


def test_the_transfer_target_takes_over_immediately_and_others_after_the_timeout() -> None:
    async def story(candidate: Stage) -> None:
        first, second = candidate("first"), candidate("second")
        for transfer_target, at_least_s, at_most_s in (
            ("second", 0.0, POLL_INTERVAL_S + 0.2),
            ("one that is away", TAKEOVER_TIMEOUT_S, TAKEOVER_TIMEOUT_S + POLL_INTERVAL_S + 0.2),
        ):
            await first.campaign()
            following = asyncio.create_task(second.campaign())
            await asyncio.sleep(1.0)
            await first.release(transfer_target)
            released = clock()
            await following
            assert at_least_s <= clock() - released <= at_most_s
            await second.release("first")

    on_one_key(story)


def test_a_leader_that_stops_during_a_renewal_still_releases_the_key() -> None:
    async def story(candidate: Stage) -> None:
        first, second = candidate("first"), candidate("second")
        await first.campaign()
        following = asyncio.create_task(second.campaign())
        slow = LinkFaults(delay_s=(0.1, 0.1))
        candidate.broker.set_faults(slow, client="first", subject=TOPICS.leader_bucket)
        await led_for(RENEW_INTERVAL_S + 0.05, first)
        await first.release("second")
        released = clock()
        await following
        assert clock() - released <= POLL_INTERVAL_S + 0.2

    on_one_key(story)


def test_an_expired_wait_is_not_inherited() -> None:
    async def story(candidate: Stage) -> None:
        await candidate("first").campaign()
        second = candidate("second")
        await second.campaign()
        await led_for(TIMES.authority_s + 1.0, second)
        await second.release()
        assert await stopped_at(candidate("third"), 0.0) <= clock()

    on_one_key(story)


def test_leases_that_were_granted_for_longer_are_counted_to_their_end() -> None:
    """Masters are given shorter times one after another: the hosts still have the long leases."""

    async def story(candidate: Stage) -> None:
        first = candidate("first", LONG)
        await first.campaign()
        await first.release()
        released = clock()
        election = await candidate("second").campaign()
        table = LeaseTable(times=TIMES, since=released, predecessor=election.predecessor)
        assert table.surely_dead_at("host") >= released + LONG.dead_after_s()

    on_one_key(story)


def test_the_longer_authority_of_the_two_counts() -> None:
    async def story(candidate: Stage) -> None:
        await candidate("first", LONG).campaign()
        renewed = clock()
        assert (
            await dead_at(candidate("second")) >= renewed + LONG.authority_s + LONG.dead_after_s()
        )
        assert clock() - renewed >= TAKEOVER_TIMEOUT_S

    on_one_key(story)


def test_no_master_takes_over_while_the_leader_is_unchallenged() -> None:
    """A leader that renews no more says so before anybody may follow: what it tells clients is not of the past."""

    async def story(candidate: Stage) -> None:
        loop = asyncio.get_running_loop()
        first, second = candidate("first"), candidate("second")
        await first.campaign()
        await led_for(5.0, first)
        assert first.is_unchallenged()
        following = asyncio.create_task(second.campaign())
        while first.is_unchallenged():
            assert not following.done()
            await asyncio.sleep(0.01)
        sure_until = loop.time()
        await following
        assert first.has_authority()
        assert 0.0 < loop.time() - sure_until < TAKEOVER_TIMEOUT_S

    on_one_key(story)


def test_the_exit_of_a_local_leader_process_is_detected() -> None:
    assert not has_process_exited(own_process_id())
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        leader = process_identity(process.pid)
        assert not has_process_exited(leader)
    assert has_process_exited(leader)


@pytest.mark.parametrize("part", [0, 1])
def test_nothing_is_known_of_a_leader_on_another_machine_or_in_another_container(part: int) -> None:
    """Its PID means a different process here, or none.

    Otherwise two masters would repeatedly take the leadership from each other.
    """
    parts = own_process_id().split("/")
    parts[part] = "another"
    assert not has_process_exited("/".join(parts))


@pytest.mark.parametrize("process", ["", "master1 life 1", "boot/17/4711"])
def test_an_incomplete_process_id_proves_no_exit(process: str) -> None:
    assert not has_process_exited(process)


async def dead_at(successor: Leadership) -> float:
    """Return when `successor`, once elected, may declare a host dead that it never hears."""
    election = await successor.campaign()
    await led_for(2.0, successor)
    return election.predecessor.dead_at


def test_a_grace_period_is_granted_only_once_a_successor_would_know_it() -> None:
    async def story(candidate: Stage) -> None:
        first = candidate("first")
        await first.campaign()
        assert first.grant_grace(120.0) == 0.0
        keeping = asyncio.create_task(first.maintain())
        await asyncio.sleep(2.5)
        assert first.grant_grace(120.0) == 120.0
        # It continues to grant, though it cannot renew its key any more.
        candidate.lose_store("first")
        granted = clock()
        while first.may_grant():
            granted = clock() if first.grant_grace(120.0) else granted
            await asyncio.sleep(0.1)
        keeping.cancel()
        assert await dead_at(candidate("second")) >= granted + TIMES.dead_after_s(120.0) - 1e-6

    on_one_key(story)


def test_a_granted_grace_period_counts_after_the_setting_was_shortened() -> None:
    async def story(candidate: Stage) -> None:
        first = candidate("first")
        first.configured_grace_s = lambda: 120.0
        await first.campaign()
        granted = clock()
        assert first.grant_grace(120.0) == 120.0
        first.configured_grace_s = lambda: 0.0
        assert first.grace_s() == 0.0
        await led_for(2.5, first)
        await first.release()
        assert await dead_at(candidate("second")) >= granted + 120.0 + TIMES.dead_after_s()

    on_one_key(story)


def test_successive_leaders_do_not_add_up_their_grace_periods() -> None:
    async def story(candidate: Stage) -> None:
        for name in ("first", "second", "third", "fourth"):
            leader = candidate(name)
            leader.configured_grace_s = lambda: 67.0
            election = await leader.campaign()
            assert leader.grant_grace(67.0) == 67.0, "hosts get the timeout from the first lease"
            assert election.predecessor.stopped_at <= clock()
            assert election.predecessor.dead_at <= clock() + TIMES.dead_after_s(67.0)
            await leader.release()

    on_one_key(story)


def test_without_a_key_the_longest_timeout_in_the_log_is_assumed_and_passed_on() -> None:
    async def story(candidate: Stage) -> None:
        first, lost_at = candidate("first"), clock()
        first.longest_grace_s = lambda: 600.0
        await first.campaign()
        await first.release()
        assert await dead_at(candidate("second")) >= lost_at + TIMES.dead_after_s(600.0)

    on_one_key(story)
