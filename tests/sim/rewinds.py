"""Steps of the simulations in which masters start from older images."""

import asyncio
from collections.abc import Callable
from typing import Any

from pool_master.core.log import events as ev
from vmpool.simulator.clients.client import Session
from vmpool.simulator.faults.rewound_master import MasterImages
from vmpool.simulator.runs.stepped import SteppedWorld


def run(world: SteppedWorld, step: Callable[[], object], *, then_s: float = 0.0) -> None:
    async def in_loop() -> None:
        step()

    world.loop.run_until_complete(in_loop())
    world.wait(then_s)


def start_on(world: SteppedWorld, vm: int, host: int, *, then_s: float = 5.0) -> None:
    world.call("VM.start_on", vm, world.hosts[host], False, False)
    world.wait(then_s)


def take_images(world: SteppedWorld, host: int | None = None) -> MasterImages:
    world.wait(2.0)
    return MasterImages(
        world.cluster, world.checks, None if host is None else world.cluster.hosts[host]
    )


def call(world: SteppedWorld, method: str, *values: object) -> asyncio.Task[Any]:
    session = Session(world.cluster, world.cluster.random)
    return world.loop.create_task(session.call(method, *values))


def guests(world: SteppedWorld) -> list[tuple[str, int]]:
    return [(x.host, x.incarnation) for x in world.checks.guests()]


def rewinds(world: SteppedWorld) -> list[str]:
    events = (x.event for x in world.checks.recorded)
    return [x.evidence for x in events if isinstance(x, ev.PoolRestored)]
