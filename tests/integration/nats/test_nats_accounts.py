"""The reach of a stolen host key or listener password, on a nats-server as deployed.

The attacks use the raw NATS client, which sends any message. Each attack is also known to succeed
if all clients share one account.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from nats.errors import TimeoutError as NatsTimeoutError

from shared.messaging.bus import BusUnavailable
from shared.messaging.nats_bus import Credentials, NatsBus, connect_in_background
from tests.integration.nats.attacks import POOL, TOPICS, attacks, intruder
from tests.support.nats import RESPONSE_TIMEOUT_S, connect_with_long_timeouts, running_nats
from tests.support.plans import write_files
from tests.support.pool import until
from vmpool.machine.config.machine_files import nats_text
from vmpool.machine.config.nats_config import LISTENER
from vmpool.machine.config.plan import Plan, revoke

pytestmark = pytest.mark.nats

MACHINES = {"n1": "10.0.0.1", "n2": "10.0.0.2"}


@asynccontextmanager
async def deployed(folder: Path) -> AsyncIterator[tuple[str, Plan, NatsBus]]:
    """A nats-server with the users of a pool's machines; give its URL, the plan, and a master's connection."""
    plan = write_files(folder / "plan", MACHINES, POOL)
    accounts = accounts_of(plan)
    async with (
        running_nats(folder, accounts) as server,
        logged_in(server.url, login(folder, plan, "master")) as master,
    ):
        await master.ensure_streams(TOPICS)
        await master.serve(TOPICS.all_reports, lambda _subject, _data: b"heard")
        yield server.url, plan, master


@asynccontextmanager
async def logged_in(url: str, who: Credentials) -> AsyncIterator[NatsBus]:
    """The bus as masters and agents use it."""
    bus = await connect_with_long_timeouts([url], "test", who)
    try:
        yield bus
    finally:
        await bus.close()


def login(folder: Path, plan: Plan, who: str, machine: str = "n1") -> Credentials:
    """What a machine has as a master or a host, or what a listener was told."""
    if who == LISTENER:
        return Credentials(user=who, password=plan.nats_passwords[who])
    return Credentials(nkey_seed_file=str(folder / f"plan/{machine}/etc/vmpool/{who}.seed"))


@pytest.mark.parametrize("who", [LISTENER, "host"])
async def test_no_message_reaches_the_log_or_another_host(tmp_path: Path, who: str) -> None:
    async with deployed(tmp_path) as (url, plan, master):
        own, victim = (machine.uuid for machine in plan.machines)
        heard: list[str] = []
        await master.publish(TOPICS.log, b"the first record")
        await master.publish(TOPICS.event("vm", "1", "add"), b"{}")
        await master.serve(TOPICS.all_commands, lambda subject, _data: heard.append(subject))
        before = await held(master)

        async with intruder(url, login(tmp_path, plan, who)) as client:
            for subject, data, reply, headers in attacks(own, victim):
                await client.publish(subject, data, reply=reply, headers=headers or None)
            # Answered behind all that was asked before.
            allowed = {
                LISTENER: f"$JS.API.DIRECT.GET.{TOPICS.event_stream}",
                "host": TOPICS.reports(own),
            }
            await answer_to(client, allowed[who])

        assert await held(master) == before
        assert heard == []


async def answer_to(client: Any, subject: str) -> None:
    """Ask until there is an answer: while one request of a host is carried out, its others are ignored."""
    async with asyncio.timeout(60.0):
        while True:
            with suppress(NatsTimeoutError):
                await client.request(subject, b'{"seq":1}')
                return


async def held(master: NatsBus) -> set[str]:
    """The topics of what is in the streams that matter, with the last sequence of the log."""
    streams = (TOPICS.log_stream, TOPICS.event_stream)
    found = [await master.read(stream, after=0, limit=100) for stream in streams]
    return {f"the log ends at {len(found[0])}"} | {each.subject for x in found for each in x}


async def test_a_host_reports_and_answers_for_its_commands_and_consoles(
    tmp_path: Path,
) -> None:
    async with (
        deployed(tmp_path) as (url, plan, master),
        logged_in(url, login(tmp_path, plan, "host")) as host,
    ):
        own, other = (machine.uuid for machine in plan.machines)
        seen = await host.request(TOPICS.reports(own), b"seen", timeout_s=RESPONSE_TIMEOUT_S)
        assert seen == b"heard"
        for asked in (TOPICS.commands, TOPICS.requests):
            assert await answers(host, master, asked(own), within_s=RESPONSE_TIMEOUT_S)
            assert not await answers(host, master, asked(other), within_s=0.5)
        for foreign in (TOPICS.reports(other), TOPICS.commands(other), TOPICS.log):
            with pytest.raises(BusUnavailable):
                await host.request(foreign, b"lie", timeout_s=0.5)


async def answers(host: NatsBus, master: NatsBus, subject: str, *, within_s: float) -> bool:
    """Whether the host hears questions on the subject, and its answers are let through."""
    service = await host.serve(subject, lambda _subject, _data: b"here")
    try:
        return await master.request(subject, b"?", timeout_s=within_s) == b"here"
    except BusUnavailable:
        return False
    finally:
        await service.close()


async def test_a_listener_receives_events_and_reads_earlier_ones(tmp_path: Path) -> None:
    async with (
        deployed(tmp_path) as (url, plan, master),
        logged_in(url, login(tmp_path, plan, LISTENER)) as listener,
    ):
        heard: asyncio.Queue[bytes] = asyncio.Queue()
        subject = TOPICS.event("vm", "1", "add")
        await master.publish(subject, b"before")
        await listener.serve(TOPICS.all_events, lambda _subject, data: heard.put_nowait(data))
        await master.publish(subject, b"now")

        assert await heard.get() == b"now"
        kept = await listener.read(TOPICS.event_stream, after=0, limit=10)
        assert [message.data for message in kept] == [b"before", b"now"]
        async with intruder(url, login(tmp_path, plan, LISTENER)) as client:
            streams = client.jetstream(timeout=RESPONSE_TIMEOUT_S)
            first = await streams.get_msg(TOPICS.event_stream, 1, direct=True)
            last = await streams.get_last_msg(TOPICS.event_stream, subject, direct=True)
        assert (first.data, last.data) == (b"before", b"now")


async def test_a_revoked_host_is_disconnected_and_cannot_reconnect(tmp_path: Path) -> None:
    async with deployed(tmp_path) as (url, plan, master):
        victim, stolen = plan.machines[1], login(tmp_path, plan, "host", "n2")
        async with logged_in(url, stolen) as host:
            await host.request(TOPICS.reports(victim.uuid), b"seen", timeout_s=RESPONSE_TIMEOUT_S)
            reload_with(tmp_path / "nats", accounts_of(revoke(plan, victim)))
            with pytest.raises(BusUnavailable):
                await report_for_ever(host, TOPICS.reports(victim.uuid))
        async with (
            connect_in_background([url], name="thief", credentials=stolen) as thief,
            asyncio.timeout(RESPONSE_TIMEOUT_S),
        ):
            while "Authorization" not in thief.last_error:  # noqa: ASYNC110 - the library tries on
                await asyncio.sleep(0.01)
        assert await master.last(TOPICS.log_stream) is None  # nobody else has noticed


async def report_for_ever(host: NatsBus, subject: str) -> None:
    while True:
        await host.request(subject, b"seen", timeout_s=1)


async def test_a_host_that_joins_later_is_served_after_the_second_reload(tmp_path: Path) -> None:
    """That one is not enough is nats-server's doing; `vmpool pool run` knows."""
    async with deployed(tmp_path) as (url, plan, master):
        later = plan.machines[1]
        await master.serve(TOPICS.all_leases, lambda _subject, _data: b"granted")
        for accounts in (revoke(plan, later), plan, plan):
            reload_with(tmp_path / "nats", accounts_of(accounts))
        async with logged_in(url, login(tmp_path, plan, "host", later.name)) as host:
            granted = await host.request(
                TOPICS.lease(later.uuid), b"", timeout_s=RESPONSE_TIMEOUT_S
            )
            assert granted == b"granted"


def reload_with(nats: Path, accounts: str) -> None:
    """Give a running nats-server other accounts, and wait until it has them."""
    head, _, _ = (nats / "nats.conf").read_text().partition("\naccounts {")
    (nats / "nats.conf").write_text(head + accounts)
    before = reloads(nats)
    os.kill(int((nats / "nats.pid").read_text()), signal.SIGHUP)
    until(lambda: reloads(nats) > before, what="the configuration is reloaded")


def reloads(nats: Path) -> int:
    return (nats / "nats.log").read_text().count("Reloaded server configuration")


def accounts_of(plan: Plan) -> str:
    text = nats_text(plan, plan.machines[0])
    return text[text.index("\naccounts {") :]
