"""The credentials of event consumers work on every nats-server of an installed pool."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.lab.marks import NEEDS_MACHINES
from tests.e2e.lab.pools import START_S_MAX, creates, is_replicated, joins, live
from tests.support.cli import run_vmpool
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.nats_consumers import can_read_events, connected_consumer, nats_settings
from tests.support.pool import until
from vmpool.machine.config.nats_config import CLIENT_PORT

pytestmark = [*NEEDS_MACHINES, pytest.mark.nightly, pytest.mark.timeout(1800)]


def url_of(machine: CleanMachine) -> str:
    return f"tls://{machine.address}:{CLIENT_PORT}"


def reads(files: Path, machine: CleanMachine) -> bool:
    return asyncio.run(can_read_events(files, url_of(machine)))


def create_consumer(machine: CleanMachine, name: str) -> Path:
    machine.vmpool("consumer", "create", name, "--directory", f"/etc/{name}")
    return machine.directory / "etc" / name


async def revoke_while_connected(files: Path, at: CleanMachine, by: CleanMachine) -> None:
    async with connected_consumer(files, url_of(at)) as client, asyncio.timeout(START_S_MAX):
        await asyncio.to_thread(by.vmpool, "consumer", "revoke", files.name)
        while client.is_connected:  # noqa: ASYNC110 - the library sets no event
            await asyncio.sleep(0.05)


def test_masters_that_join_later_or_were_down_learn_of_consumers(tmp_path: Path) -> None:
    with clean_machines(tmp_path, "cons", 3, CleanMachine) as machines:
        first, second, third = machines
        first.vmpool("pool", "init", "--name", first.name)
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        early = create_consumer(first, "early")
        for machine in (second, third):
            joins(first, machine)
        until(lambda: is_replicated(first), what="the log is replicated", timeout_s=START_S_MAX)
        for machine in machines:
            until(partial(reads, early, machine), what=f"{machine.name} accepts the consumer")

        first.stop()
        until(partial(creates, [second, third], "vm"), what="another master leads")
        late = create_consumer(second, "late")
        assert nats_settings(late)["servers"] == sorted(map(url_of, machines))
        run_vmpool(late, "audit")
        asyncio.run(revoke_while_connected(early, at=third, by=second))
        first.start("pool", "run")

        for machine in machines:
            until(partial(reads, late, machine), what=f"{machine.name} accepts the new consumer")
            assert not reads(early, machine)
