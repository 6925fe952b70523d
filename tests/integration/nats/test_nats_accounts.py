"""The reach of a stolen host key or consumer token, on a nats-server as deployed.

The attacks use the raw NATS client, which sends any message. Each attack is also known to succeed
if all clients share one account.
"""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from nats.errors import TimeoutError as NatsTimeoutError
from nats.js.errors import NotFoundError

from shared.messaging.bus import BusUnavailable
from shared.messaging.nats_bus import Credentials, NatsBus, connect_in_background
from tests.integration.nats.attacks import POOL, TOPICS, attacks, attempt, intruder
from tests.support.nats import (
    RESPONSE_TIMEOUT_S,
    confirm_subscriptions,
    connect_with_long_timeouts,
    running_nats,
)
from tests.support.nats_consumers import CONSUMER, OTHER_CONSUMER, consumer_login
from tests.support.plans import write_files
from tests.support.pool import until
from vmpool.machine.config.machine_files import nats_text
from vmpool.machine.config.nats_config import CONSUMER_CONNECTIONS_MAX, CONSUMER_SUBSCRIPTIONS_MAX
from vmpool.machine.config.plan import Plan, revoke, with_consumers

pytestmark = pytest.mark.nats

MACHINES = {"n1": "10.0.0.1", "n2": "10.0.0.2"}
DIRECT_GET = f"$JS.API.DIRECT.GET.{TOPICS.event_stream}"
FIRST = b'{"seq":1}'


@asynccontextmanager
async def deployed(folder: Path) -> AsyncIterator[tuple[str, Plan, NatsBus]]:
    """A nats-server with the users of a pool's machines; give its URL, the plan, and a master's connection."""
    plan = write_files(folder / "plan", MACHINES, POOL)
    plan = with_consumers(plan, added=[CONSUMER, OTHER_CONSUMER])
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
    """Return the NATS credentials of a machine's master or host, or of a consumer."""
    if who == "consumer":
        return consumer_login(plan, CONSUMER)
    return Credentials(nkey_seed_file=str(folder / f"plan/{machine}/etc/vmpool/{who}.seed"))


@pytest.mark.parametrize("who", ["consumer", "host"])
async def test_no_message_reaches_the_log_or_another_host(tmp_path: Path, who: str) -> None:
    async with deployed(tmp_path) as (url, plan, master):
        own, victim = (machine.uuid for machine in plan.machines)
        heard: list[str] = []
        await master.publish(TOPICS.log, b"the first record")
        await master.publish(TOPICS.event("vm", "1", "add"), b"{}")
        await master.serve(TOPICS.all_commands, lambda subject, _data: heard.append(subject))
        before = await held(master)

        stolen = login(tmp_path, plan, who)
        for subject, data, reply, headers in attacks(own, victim):
            await attempt(url, stolen, subject, data, reply=reply, headers=headers or None)
        async with intruder(url, stolen) as client:
            # Answered behind all that was asked before.
            allowed = {
                "consumer": DIRECT_GET,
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
                await client.request(subject, FIRST)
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


async def test_a_consumer_receives_events_and_reads_earlier_ones(tmp_path: Path) -> None:
    async with (
        deployed(tmp_path) as (url, plan, master),
        intruder(url, consumer_login(plan, CONSUMER)) as client,
    ):
        subject = TOPICS.event("vm", "1", "add")
        await master.publish(subject, b"before")
        live = await client.subscribe(TOPICS.all_events)
        await confirm_subscriptions(client)
        await master.publish(subject, b"now")

        assert (await live.next_msg(RESPONSE_TIMEOUT_S)).data == b"now"
        streams = client.jetstream(timeout=RESPONSE_TIMEOUT_S)
        first = await streams.get_msg(TOPICS.event_stream, 1, direct=True)
        last = await streams.get_last_msg(TOPICS.event_stream, TOPICS.all_events, direct=True)
        assert (first.data, last.data) == (b"before", b"now")
        with pytest.raises(NotFoundError):
            await streams.get_msg(TOPICS.event_stream, 9_999_999_999, direct=True)


async def test_a_consumer_neither_hears_nor_reaches_other_clients(tmp_path: Path) -> None:
    async with (
        deployed(tmp_path) as (url, plan, master),
        intruder(url, consumer_login(plan, OTHER_CONSUMER)) as other,
        intruder(url, consumer_login(plan, CONSUMER)) as spy,
    ):
        subject, inbox = TOPICS.event("vm", "1", "add"), other.new_inbox()
        await master.publish(subject, b"old")
        heard = [await client.subscribe(">") for client in (other, spy)]
        await confirm_subscriptions(other)
        await confirm_subscriptions(spy)
        requests = [f"$JS.API.STREAM.{verb}.{TOPICS.event_stream}" for verb in ("PURGE", "DELETE")]
        for target in (subject, inbox, *requests):
            await attempt(url, consumer_login(plan, CONSUMER), target, b"{}")
        await master.publish(TOPICS.log, b"a record")
        await master.read(TOPICS.log_stream, after=0, limit=1)
        await master.publish(subject, b"end")
        assert (await heard[1].next_msg(RESPONSE_TIMEOUT_S)).data == b"end"

        for reply in (subject, inbox):
            await attempt(url, consumer_login(plan, CONSUMER), DIRECT_GET, FIRST, reply=reply)
        await answer_to(spy, DIRECT_GET)
        await master.publish(subject, b"end")
        received = [await heard[0].next_msg(RESPONSE_TIMEOUT_S) for _ in range(2)]
        assert [message.data for message in received] == [b"end", b"end"]
        assert len(await master.read(TOPICS.event_stream, after=0, limit=10)) == 3


async def test_a_consumer_has_limits_that_do_not_affect_another(tmp_path: Path) -> None:
    async with deployed(tmp_path) as (url, plan, _), AsyncExitStack() as stack:
        who = consumer_login(plan, CONSUMER)
        for _ in range(CONSUMER_CONNECTIONS_MAX):
            assert await response_to(stack, url, who) == "pong"
        assert "maximum account active connections" in await response_to(stack, url, who)
        other, batch = consumer_login(plan, OTHER_CONSUMER), b'{"seq":1,"batch":10}'
        assert await response_to(stack, url, other) == "pong"
        too_long = f"PUB {DIRECT_GET} _INBOX.a {len(batch)}\r\n{batch.decode()}\r\n"
        assert "maximum payload" in await response_to(stack, url, other, too_long)
        too_many = "".join(f"SUB a {n}\r\n" for n in range(CONSUMER_SUBSCRIPTIONS_MAX + 1))
        assert "maximum subscriptions" in await response_to(stack, url, other, too_many)


async def response_to(stack: AsyncExitStack, url: str, who: Credentials, text: str = "") -> str:
    """Log in, and send protocol lines and a PING; return the error or the PONG, in lower case."""
    reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
    stack.callback(writer.close)  # Python 3.13 closes the connection of an unreferenced writer.
    login = json.dumps({"user": who.user, "pass": who.password, "verbose": False})
    writer.write(f"CONNECT {login}\r\n{text}PING\r\n".encode())
    async with asyncio.timeout(RESPONSE_TIMEOUT_S):
        while (line := await reader.readline()).startswith((b"INFO", b"PING")):
            pass
    return line.decode().strip().lower()


async def test_revoking_a_consumer_closes_its_connections_and_no_others(tmp_path: Path) -> None:
    async with (
        deployed(tmp_path) as (url, plan, master),
        intruder(url, consumer_login(plan, OTHER_CONSUMER)) as other,
        intruder(url, consumer_login(plan, CONSUMER)) as revoked,
        AsyncExitStack() as stack,
    ):
        live = await other.subscribe(TOPICS.all_events)
        await confirm_subscriptions(other)
        reload_with(tmp_path / "nats", accounts_of(with_consumers(plan, revoked=[CONSUMER])))
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while revoked.is_connected:  # noqa: ASYNC110 - the library sets no event
                await asyncio.sleep(0.01)

        assert "authorization" in await response_to(stack, url, consumer_login(plan, CONSUMER))
        await master.publish(TOPICS.event("vm", "1", "add"), b"after")
        assert (await live.next_msg(RESPONSE_TIMEOUT_S)).data == b"after"
        assert other.stats["reconnects"] == 0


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
