"""No split brain when a host in failsafe mode is declared dead while its guests run."""

import anyio
import pytest
from msgspec.structs import replace

from host_agent.core.control.lease import LeaseGuard
from shared.protocol.messages import DomainChange, DomainChanged, LeaseGranted
from tests.support.agents import HOST, VM, bodies, pool_of
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")

GUARD = LeaseGuard(host="a", lease_s=6.0, fence_s=3.0, run_until=6.0)
GRANT = LeaseGranted(term=1, lease_s=6.0, fence_s=3.0, peers={"b": "b"}, host_epoch=1)


def test_a_host_learns_from_the_grant_that_it_was_declared_dead() -> None:
    once = GUARD.with_grant(replace(GRANT, host_epoch=0), sent_at=0.0)
    assert once.was_declared_dead(GRANT)
    assert not once.with_grant(GRANT, sent_at=1.0).was_declared_dead(GRANT)


def test_an_agent_that_remembers_no_grant_kills_no_guest() -> None:
    assert not GUARD.was_declared_dead(GRANT)


def test_a_lone_host_was_declared_dead_by_an_operator_and_others_may_have_joined() -> None:
    alone = GUARD.with_grant(replace(GRANT, host_epoch=0, peers={}), sent_at=0.0)
    assert alone.was_declared_dead(GRANT)


@virtual
async def test_guests_kept_by_failsafe_die_before_a_host_declared_dead_works_again() -> None:
    async with pool_of(3) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(30.0)
        assert pool.running() == [VM]
        pool.leader.host_epoch = 1
        pool.leader.is_silent = False
        await anyio.sleep(5.0)
        assert pool.running() == []
        told = bodies(await pool.leader.reports(), DomainChanged)
        assert [change.change for change in told] == [DomainChange.FENCED]
        assert HOST in {report.host for report in await pool.leader.reports()}


@virtual
async def test_guests_kept_by_failsafe_keep_running_if_no_host_was_declared_dead() -> None:
    async with pool_of(3) as pool:
        pool.leader.is_silent = True
        await anyio.sleep(30.0)
        pool.leader.is_silent = False
        await anyio.sleep(5.0)
        assert pool.running() == [VM]
