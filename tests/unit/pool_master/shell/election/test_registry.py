"""During a rolling update, a master may lead only if all live masters can read its log."""

import asyncio
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from pool_master.core.log.hash_chain import FIRST_FORMAT
from pool_master.shell.election.registry import (
    ANNOUNCE_INTERVAL_S,
    LIVENESS_TIMEOUT_S,
    MasterRegistry,
)
from tests.unit.pool_master.shell.election.registries import on_one_key


def test_a_newer_master_waits_until_no_older_one_lives() -> None:
    async def story(master_registry: Callable[[str, int], MasterRegistry]) -> None:
        old, new = master_registry("old", FIRST_FORMAT), master_registry("new", FIRST_FORMAT + 1)
        telling = [asyncio.create_task(each.run()) for each in (old, new)]
        await asyncio.sleep(3 * ANNOUNCE_INTERVAL_S)
        assert [line.name for line in new.live_masters()] == ["old"]
        assert (old.may_lead(), new.may_lead()) == (True, False)
        telling[0].cancel()
        await asyncio.sleep(LIVENESS_TIMEOUT_S + 2 * ANNOUNCE_INTERVAL_S)
        assert new.live_masters() == []
        assert new.may_lead()
        telling[1].cancel()

    on_one_key(story)


def test_a_record_is_archived_once_all_live_masters_and_at_least_two_have_it() -> None:
    async def story(master_registry: Callable[[str, int], MasterRegistry]) -> None:
        one, other = master_registry("one", FIRST_FORMAT), master_registry("other", FIRST_FORMAT)
        one.me, other.me = replace(one.me, archived=70), replace(other.me, archived=50)
        await one.announce()
        assert one.archived_position() == 70  # it is the only one
        await other.announce()
        await one.announce()
        assert one.archived_position() == 50
        await asyncio.sleep(LIVENESS_TIMEOUT_S + 1.0)
        assert one.archived_position() == 0  # the other is away

    on_one_key(story)


def test_a_master_that_leaves_is_not_waited_for() -> None:
    async def story(master_registry: Callable[[str, int], MasterRegistry]) -> None:
        old, new = master_registry("old", FIRST_FORMAT), master_registry("new", FIRST_FORMAT + 1)
        await old.announce()
        await new.announce()
        assert not new.may_lead()
        await old.leave()
        await new.announce()
        assert new.may_lead()

    on_one_key(story)


def test_a_master_may_not_lead_before_it_has_registered() -> None:
    async def story(master_registry: Callable[[str, int], MasterRegistry]) -> None:
        alone = master_registry("alone", FIRST_FORMAT)
        assert not alone.may_lead()
        await alone.announce()
        assert alone.may_lead()

    on_one_key(story)


@pytest.mark.parametrize("is_reachable", [True, False])
def test_registration_waits_until_no_other_master_believes_it_is_alone(
    is_reachable: bool,
) -> None:
    async def story(master_registry: Callable[[str, int], MasterRegistry]) -> None:
        first, second = (
            master_registry("first", FIRST_FORMAT),
            master_registry("second", FIRST_FORMAT),
        )
        await first.register()
        telling = asyncio.create_task(first.run())
        assert not first.is_alone()  # the key may be new, and others have to enter again
        await asyncio.sleep(LIVENESS_TIMEOUT_S + ANNOUNCE_INTERVAL_S)
        assert first.is_alone()
        if not is_reachable:
            telling.cancel()
        await second.register()
        assert not first.is_alone()
        assert not second.is_alone()
        telling.cancel()

    on_one_key(story)


def test_the_last_master_learns_that_it_is_alone() -> None:
    async def story(master_registry: Callable[[str, int], MasterRegistry]) -> None:
        first, second = (
            master_registry("first", FIRST_FORMAT),
            master_registry("second", FIRST_FORMAT),
        )
        await first.register()
        await second.register()
        telling = asyncio.create_task(first.run())
        await asyncio.sleep(2 * LIVENESS_TIMEOUT_S)
        assert not first.is_alone()  # the other one is only away
        await second.leave()
        await asyncio.sleep(LIVENESS_TIMEOUT_S + 2 * ANNOUNCE_INTERVAL_S)
        assert first.is_alone()
        telling.cancel()

    on_one_key(story)


def test_concurrent_updates_lose_no_entry() -> None:
    async def story(master_registry: Callable[[str, int], MasterRegistry]) -> None:
        all_of_them = [master_registry(f"m{number}", FIRST_FORMAT) for number in range(4)]
        await asyncio.gather(*(each.announce() for each in all_of_them))
        await all_of_them[0].announce()
        assert sorted(all_of_them[0].entries) == ["m0", "m1", "m2", "m3"]

    on_one_key(story)
