"""The agent as it is deployed: real NATS, SQLite journal, TCP peers, watchdog process, signals."""

import asyncio
import shutil
import signal
import sqlite3
import time
from functools import partial
from pathlib import Path

import anyio
import pytest
from structlog.testing import capture_logs

from host_agent.core.control.lease import PeerRequest, PeerResponse
from host_agent.shell.lease import peers
from host_agent.shell.lease.peers import FRAME_BYTES_MAX, TcpPeers
from shared.network.listener import ClientConnection
from shared.protocol.codec import DecodeError, encode
from shared.protocol.messages import CommandSucceeded, DestroyDomain, ShutdownDomain, StartDomain
from shared.tls.contexts import CRL_NAME, TlsSettings
from tests.integration.agent.agent_process import ENDED_S_MAX, Program, ended, leading
from tests.integration.agent.watchdogs import eventually, state
from tests.support.agents import (
    FENCE_S,
    HOST,
    LEASE_S,
    SHUTDOWN_IGNORING_DOMAIN,
    START,
    VM,
    command,
)
from tests.support.nats import frozen
from tests.support.pool import until
from tests.support.thread_shortage import thread_shortage
from vmpool.machine.config.certificate_authority import Authority, public_key_of, serial_of
from vmpool.machine.config.machine_files import Identity


def is_over(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


@pytest.mark.nats
async def test_an_agent_that_is_killed_and_restarted_keeps_guests_and_answers(
    tmp_path: Path,
) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        # However long this machine takes to start the next agent.
        leader.extra_s = 120.0
        program = Program(tmp_path, server.url)
        process = program.start()
        try:
            await leader.send(HOST, command("start", StartDomain(config=SHUTDOWN_IGNORING_DOMAIN)))
            started = await leader.outcome("start")
            assert isinstance(started, CommandSucceeded)
            assert program.running() == [VM]
            await leader.send(HOST, command("shutdown", ShutdownDomain(timeout_s=600.0)))
            # Fixed delay: the moment of the interruption. The test must pass at any moment.
            await anyio.sleep(1.0)
            process.kill()
            await ended(process)
            assert program.running() == [VM]
            before = program.watchdog
            process = program.start()
            taken_over = partial(until, lambda: is_over(before) and program.watchdog != before)
            await asyncio.to_thread(taken_over, what="the new agent has its own watchdog")
            assert program.running() == [VM], "the new agent's watchdog must have taken over"
            await leader.send(HOST, command("shutdown", ShutdownDomain(timeout_s=600.0)))
            await leader.send(HOST, command("destroy", DestroyDomain()))
            assert isinstance(await leader.outcome("destroy"), CommandSucceeded)
            assert isinstance(await leader.outcome("shutdown"), CommandSucceeded)
            reports = await leader.reports()
            assert {report.epoch for report in reports} == {1, 2}
            numbers = [each.sequence for each in reports]
            assert numbers == sorted(set(numbers))
            for epoch in (1, 2):
                own = [each.sequence for each in reports if each.epoch == epoch]
                assert own == list(range(own[0], own[0] + len(own))), "a report is missing"
        finally:
            program.end(process)


@pytest.mark.nats
async def test_a_frozen_agents_guests_are_dead_before_the_pool_may_restart_them(
    tmp_path: Path,
) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        program = Program(tmp_path, server.url)
        process = program.start()
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            process.send_signal(signal.SIGSTOP)
            with anyio.fail_after(ENDED_S_MAX):
                while True:
                    if not program.running():
                        break
                    await anyio.sleep(0.05)
            # The watchdog's moment, which it keeps to as soon as this machine lets it
            # (test_watchdog.py).
            killed_from = program.watchdog_order["deadline"]
            assert killed_from <= time.monotonic()
            assert leader.granted_until - LEASE_S < killed_from < leader.granted_until + FENCE_S
            process.send_signal(signal.SIGCONT)
            await eventually(lambda: program.watchdog_order["deadline"] != killed_from)
            assert program.running() == []
        finally:
            process.send_signal(signal.SIGCONT)
            program.end(process)


@pytest.mark.nats
async def test_an_agent_that_cannot_start_still_replaces_a_dead_watchdog(tmp_path: Path) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        program = Program(tmp_path, server.url)
        process = program.start()
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            await eventually(lambda: state(program.data)["order"]["deadline"])
        finally:
            program.end(process)
    # This agent cannot open its journal, so it never gets as far as its lease.
    (program.data / "journal.sqlite").unlink()
    (program.data / "journal.sqlite").mkdir()
    process = program.start()
    try:
        await asyncio.to_thread(until, lambda: not program.running(), what="the guest is killed")
    finally:
        program.end(process)


@pytest.mark.nats
async def test_an_agent_with_guests_runs_before_nats_responds(tmp_path: Path) -> None:
    """Only a running agent keeps the watchdog from killing guests during a network outage."""
    async with leading(tmp_path / "nats") as (server, leader):
        leader.extra_s = 120.0
        program = Program(tmp_path, server.url)
        process = program.start()
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            process.kill()
            await ended(process)
            before = program.watchdog
            async with frozen(server.pid):
                process = program.start()
                taken_over = partial(until, lambda: program.watchdog != before)
                await asyncio.to_thread(taken_over, what="the new agent has its own watchdog")
            await leader.send(HOST, command("destroy", DestroyDomain()))
            assert isinstance(await leader.outcome("destroy"), CommandSucceeded)
        finally:
            program.end(process)


@pytest.mark.nats
async def test_sigterm_ends_the_agent_and_no_guest(tmp_path: Path) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        program = Program(tmp_path, server.url)
        process = program.start()
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            process.terminate()
            assert await ended(process) == 0
            assert program.running() == [VM]
        finally:
            program.end(process)


@pytest.mark.nats
async def test_two_agents_on_one_directory_are_refused(tmp_path: Path) -> None:
    async with leading(tmp_path / "nats") as (server, leader):
        program = Program(tmp_path, server.url)
        process = program.start()
        try:
            await leader.send(HOST, START)
            await leader.outcome("start")
            second = program.start()
            assert await ended(second) == 4
        finally:
            program.end(process)


async def test_a_wrong_configuration_ends_with_one_line(tmp_path: Path) -> None:
    program = Program(tmp_path, "nats://127.0.0.1:1")
    program.config.write_text('pool = "a b"\n')
    assert await ended(program.start()) == 2
    assert (tmp_path / "log").read_text().splitlines() == [
        "vmpool-agent: pool: required, and may contain only letters, digits and -"
    ]


# --- peers over TCP -----------------------------------------------------------------------------

QUESTION = PeerRequest(asker="a", promise_s=10.0)


async def answer_no(_: PeerRequest) -> PeerResponse:
    return PeerResponse(host="b", has_lease=False)


def tcp_peers() -> TcpPeers:
    return TcpPeers(listen_host="127.0.0.1", port=0, advertised_host="127.0.0.1")


async def test_a_peer_answers_over_tcp() -> None:
    server, client = tcp_peers(), tcp_peers()
    async with server.serve(answer_no):
        answer = await client.ask(server.address, QUESTION, timeout_s=20.0)
    assert answer == PeerResponse(host="b", has_lease=False)


def certified(folder: Path, authority: Authority) -> TcpPeers:
    """A host with a certificate of a pool."""
    identity, files = Identity.new(), {"ca": authority.certificate}
    files["key"] = identity.tls.decode()
    files["certificate"] = authority.sign(("127.0.0.1",), public_key_of(identity.tls))
    folder.mkdir()
    for name, text in files.items():
        (folder / name).write_text(text)
    tls = TlsSettings(
        certificate=str(folder / "certificate"),
        key=str(folder / "key"),
        authority=str(folder / "ca"),
    )
    return TcpPeers(listen_host="127.0.0.1", port=0, advertised_host="127.0.0.1", tls=tls)


async def test_hosts_with_certificates_trust_only_their_pool(tmp_path: Path) -> None:
    """A forged lease would keep guests alive that run elsewhere."""
    ours = Authority.create("lab")
    server, client = certified(tmp_path / "a", ours), certified(tmp_path / "b", ours)
    stranger = certified(tmp_path / "c", Authority.create("lab"))
    async with server.serve(answer_no), stranger.serve(answer_no):
        assert await client.ask(server.address, QUESTION, timeout_s=20.0)
        assert await client.ask(stranger.address, QUESTION, timeout_s=20.0) is None
        assert await stranger.ask(server.address, QUESTION, timeout_s=20.0) is None
        assert await tcp_peers().ask(server.address, QUESTION, timeout_s=20.0) is None


async def test_an_absent_garbled_or_slow_peer_counts_as_no_response() -> None:
    client = tcp_peers()
    for address in ("", "nowhere", "127.0.0.1:1", "127.0.0.1:x"):
        assert await client.ask(address, QUESTION, timeout_s=20.0) is None

    async def never(_: PeerRequest) -> PeerResponse:
        await anyio.sleep_forever()
        raise AssertionError

    slow = tcp_peers()
    async with slow.serve(never):
        assert await client.ask(slow.address, QUESTION, timeout_s=0.2) is None


@pytest.mark.parametrize(
    "data",
    [b"", b"\0", b"\xff\xff\xff\xff", b"\0\0\0\1\xc1", (FRAME_BYTES_MAX + 1).to_bytes(4, "big")],
)
async def test_garbage_from_a_peer_gets_no_answer_and_harms_nobody(data: bytes) -> None:
    server = tcp_peers()
    async with server.serve(answer_no):
        reader, writer = await asyncio.open_connection(*server.address.split(":"))
        writer.write(data)
        writer.write_eof()
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()
        assert await tcp_peers().ask(server.address, QUESTION, timeout_s=20.0) is not None


async def test_a_host_cannot_impersonate_another(tmp_path: Path) -> None:
    """It could release a promise on which the other's guests rely."""
    ours = Authority.create("lab")
    server, client = certified(tmp_path / "a", ours), certified(tmp_path / "b", ours)
    server.others = lambda: {QUESTION.asker: "10.0.0.9:7463"}
    async with server.serve(answer_no):
        assert await client.ask(server.address, QUESTION, timeout_s=20.0) is None
        server.others = lambda: {QUESTION.asker: "[::1]:7463"}
        assert await client.ask(server.address, QUESTION, timeout_s=20.0) is None
        server.others = lambda: {QUESTION.asker: "[127.0.0.1]:7463"}
        assert await client.ask(server.address, QUESTION, timeout_s=20.0)


async def test_a_revoked_host_gets_no_answer(tmp_path: Path) -> None:
    ours = Authority.create("lab")
    server, client = certified(tmp_path / "a", ours), certified(tmp_path / "b", ours)
    serial = serial_of((tmp_path / "b" / "certificate").read_text())
    for serials, is_answered in (((1,), True), ((1, serial), False)):
        (tmp_path / "a" / CRL_NAME).write_text(ours.sign_crl(serials))
        async with server.serve(answer_no):
            answer = await client.ask(server.address, QUESTION, timeout_s=20.0)
        assert bool(answer) is is_answered


@pytest.mark.parametrize("has_certificates", [True, False])
async def test_only_a_peer_with_a_certificate_is_exempt_from_eviction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_certificates: bool
) -> None:
    ours, exempt = Authority.create("lab"), list[bool]()
    server = certified(tmp_path / "a", ours) if has_certificates else tcp_peers()
    monkeypatch.setattr(ClientConnection, "mark_authenticated", lambda _: exempt.append(True))
    async with server.serve(answer_no):
        assert await server.ask(server.address, QUESTION, timeout_s=20.0)
    assert (len(exempt), server.address) == (has_certificates, "")


@pytest.mark.parametrize("error", [sqlite3.OperationalError, OSError, EOFError, DecodeError])
async def test_a_peers_failed_request_gets_no_answer_and_is_no_internal_error(
    error: type[Exception],
) -> None:
    async def fail(_: PeerRequest) -> PeerResponse:
        raise error("failed")

    async with (server := tcp_peers()).serve(fail):
        with capture_logs() as logs:
            assert await server.ask(server.address, QUESTION, timeout_s=20.0) is None
    assert logs == []


@pytest.mark.parametrize("size", [FRAME_BYTES_MAX, FRAME_BYTES_MAX + 1])
async def test_a_peer_reads_no_request_beyond_the_size_limit(size: int) -> None:
    overhead = len(encode(PeerRequest(asker="a" * 1_000, promise_s=1.0))) - 1_000
    request = PeerRequest(asker="a" * (size - overhead), promise_s=1.0)
    async with (server := tcp_peers()).serve(answer_no):
        answer = await server.ask(server.address, request, timeout_s=20.0)
    assert bool(answer) is (size == FRAME_BYTES_MAX)


@pytest.mark.parametrize("data", [b"", b"\0\0\0\1\xc1"])
async def test_a_peers_missing_or_garbled_response_counts_as_none(data: bytes) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.append(await reader.readexactly(len(frame)))
        writer.write(data)
        writer.close()

    frame, received = len(encode(QUESTION)).to_bytes(4, "big") + encode(QUESTION), list[bytes]()
    async with await asyncio.start_server(respond, "127.0.0.2", 0) as server:
        address = "[{}]:{}".format(*server.sockets[0].getsockname())
        assert await tcp_peers().ask(address, QUESTION, timeout_s=20.0) is None
    assert received == [frame]


async def test_a_peer_hangs_up_if_its_response_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "SERVE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(ClientConnection, "shutdown", lambda _: None)
    async with asyncio.timeout(20.0), (server := tcp_peers()).serve(lambda _: asyncio.Future()):
        assert await server.ask(server.address, QUESTION, timeout_s=60.0) is None


async def test_a_peer_reloads_the_certificates_of_both_directions_while_it_serves(
    tmp_path: Path,
) -> None:
    new, tasks = Authority.create("new"), asyncio.all_tasks()
    host, other = certified(tmp_path / "a", Authority.create("old")), certified(tmp_path / "b", new)
    assert host.address == ""
    async with other.serve(answer_no), host.serve(answer_no):
        shutil.copytree(tmp_path / "b", tmp_path / "a", dirs_exist_ok=True)
        background = asyncio.all_tasks() - tasks
        assert await host.ask(other.address, QUESTION, timeout_s=20.0)
        assert await other.ask(host.address, QUESTION, timeout_s=20.0)
    assert all(task.cancelling() for task in background)


@pytest.mark.parametrize("address", ["", "127.0.0.1:99999", "127.0.0.1:²", "a..b:1", "\0:1"])
async def test_a_peer_with_a_malformed_address_counts_as_silent(address: str) -> None:
    assert await tcp_peers().ask(address, QUESTION, timeout_s=20.0) is None


async def test_a_peer_counts_as_silent_without_a_thread_to_resolve_its_name() -> None:
    with thread_shortage():
        assert await tcp_peers().ask("localhost:1", QUESTION, timeout_s=20.0) is None
