"""event.from waits for a change: whenever that comes, it is told at once."""

import asyncio
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest

from pool_master.core.api.event_from import changes_since, parse_subscription
from pool_master.core.log import events as ev
from pool_master.shell.api.event_calls import EventCalls
from pool_master.shell.log.changes import ANY, Changes
from simulator.world.virtual_time import run_virtual
from tests.support.facts import VM, a_pool, vm_created
from tests.support.spec import Example, given

TIMEOUT_S = 20.0


@pytest.mark.parametrize("steps", range(6))
def test_a_change_is_told_of_however_soon_it_comes(steps: int) -> None:
    """`steps` turns of the event loop after the call: a wait is made of several."""
    example, changes = given(*a_pool(1), vm_created()), Changes()

    async def story() -> float:
        loop = asyncio.get_running_loop()
        began = loop.time()
        waiting = asyncio.create_task(wait_for_a_change(example, changes))
        loop.call_soon(after, steps, lambda: rename(example, changes))
        await waiting
        return loop.time() - began

    assert run_virtual(story()) < 1.0


def after(steps: int, action: Any) -> None:
    if steps:
        asyncio.get_running_loop().call_soon(after, steps - 1, action)
    else:
        action()


def rename(example: Example, changes: Changes) -> None:
    example.and_given(ev.FieldSet(object_class="VM", ref=VM, field="name_label", value="new"))
    changes.wake(ANY)


async def wait_for_a_change(example: Example, changes: Changes) -> None:
    sessions = SimpleNamespace(ended=lambda _ref: asyncio.Event())
    writer = SimpleNamespace(pool=example.pool, is_open=True)
    services, session = SimpleNamespace(writer=writer, changes=changes), SimpleNamespace(ref="s")
    api = EventCalls(cast("Any", sessions), cast("Any", None))
    find = partial(changes_since, example.pool, parse_subscription(["VM"]), example.pool.sequence)
    await api._wait(cast("Any", session), find, cast("Any", services), TIMEOUT_S)
