"""event.from waits for a change, and returns as soon as one occurs."""

import asyncio
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any, cast

import pytest

from pool_master.core.api.event_from import token_of
from pool_master.core.log import events as ev
from pool_master.core.reconciler.restored import decide_pool_restore
from pool_master.shell.api.event_calls import BATCH_DELAY_S, EventCalls
from pool_master.shell.api.large_reads import LargeReads, Read
from pool_master.shell.log.changes import ANY, ChangeNotifier
from shared.xenapi.errors import EventsLost
from tests.support.facts import VM, a_pool, vm_created
from tests.support.spec import Example, given, request_for
from vmpool.simulator.world.virtual_time import run_virtual

TIMEOUT_S = 20.0


@pytest.mark.parametrize("steps", range(6))
def test_a_change_is_reported_however_soon_it_occurs(steps: int) -> None:
    """`steps` turns of the event loop after the call: a wait is made of several."""
    assert heard_after_s("VM", steps) < 1.0


def test_only_the_changes_of_whole_classes_are_batched() -> None:
    assert heard_after_s(f"VM/{VM}", 3) == 0
    assert heard_after_s("VM", 3) == pytest.approx(BATCH_DELAY_S)


def heard_after_s(subscribed: str, steps: int) -> float:
    """Return how long a call waits, in virtual time, if the VM changes so many turns of the event loop after it."""
    example, changes = given(*a_pool(1), vm_created()), ChangeNotifier()

    async def story() -> float:
        loop = asyncio.get_running_loop()
        began = loop.time()
        waiting = asyncio.create_task(wait_for_a_change(example, changes, subscribed))
        loop.call_soon(after, steps, lambda: rename(example, changes))
        await waiting
        return loop.time() - began

    return run_virtual(story())


def after(steps: int, action: Any) -> None:
    if steps:
        asyncio.get_running_loop().call_soon(after, steps - 1, action)
    else:
        action()


def rename(example: Example, changes: ChangeNotifier) -> None:
    example.and_given(ev.FieldSet(object_class="VM", ref=VM, field="name_label", value="new"))
    changes.wake(ANY)


async def test_a_token_is_refused_after_each_restore_of_the_same_backup() -> None:
    tokens: list[str] = []
    for restored_at_ms in (None, 1_000, 2_000):
        example = given(*a_pool(1), vm_created())
        if restored_at_ms:
            example.and_given(*decide_pool_restore(example.pool, incarnation_min=restored_at_ms))
        for token in tokens:
            with pytest.raises(EventsLost):
                await event_from(example, ChangeNotifier(), "VM", token)
        tokens.append((await event_from(example, ChangeNotifier(), "VM", ""))["token"])
        rename(example, ChangeNotifier())
        assert len((await event_from(example, ChangeNotifier(), "VM", tokens[-1]))["events"]) == 1


async def wait_for_a_change(example: Example, changes: ChangeNotifier, subscribed: str) -> None:
    batch = await event_from(example, changes, subscribed, token_of(example.pool.sequence))
    assert batch["events"]


async def event_from(example: Example, changes: ChangeNotifier, subscribed: str, token: str) -> Any:
    sessions = SimpleNamespace(logout_event=lambda _ref: asyncio.Event())
    writer = SimpleNamespace(pool=example.pool, is_open=True)
    services, session = (
        SimpleNamespace(writer=writer, changes=changes),
        SimpleNamespace(ref="s", grants={}, quota_owner="rita"),
    )
    api = EventCalls(cast("Any", sessions), cast("Any", None))
    request = request_for("event.from", classes=(subscribed,), token=token, timeout=TIMEOUT_S)
    with ExitStack() as resources:
        read = Read(LargeReads(), cast("Any", session), resources)
        caller = SimpleNamespace(session=session, read=read)
        return await api.execute(cast("Any", caller), request, cast("Any", services))
