"""The console contract, over the bus as masters use it, for simulated and real guests."""

import asyncio
import contextlib
import random
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from host_agent.shell import consoles as consoles_module
from host_agent.shell.consoles import CONSOLES_MAX, ConsoleService
from host_agent.shell.host_console import program
from host_agent.shell.host_console.process import HostConsole
from host_agent.shell.ports.consoles import Consoles
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.qemu.consoles import LocalConsoles
from host_agent.shell.request_router import RequestRouter, serving_requests
from host_agent.shell.simulated.actions import HAS_AGENT
from host_agent.shell.simulated.consoles import SimulatedConsoles
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.messaging.topics import Topics
from shared.protocol.codec import decode, encode
from shared.protocol.messages import SendTrigger
from shared.protocol.requests.console import (
    CloseConsole,
    ConsoleBytes,
    ConsoleEnded,
    ConsoleMessage,
    ConsoleResponse,
    OpenConsole,
    ReadConsole,
    WriteConsole,
)
from shared.xenapi.enums import ConsoleProtocol, VmTrigger
from tests.contract.guests.booting import booted
from tests.contract.hypervisors import config
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

SUBJECT = Topics("contract").requests("11111111-0000-0000-0000-000000000000")
SIMULATED, REAL = "simulated", "a real guest"
WAIT_S = 60.0

on_every_host = pytest.mark.parametrize(
    "kind", [SIMULATED, pytest.param(REAL, marks=pytest.mark.libvirt)]
)
VT100, RFB = ConsoleProtocol.VT100, ConsoleProtocol.RFB


@dataclass
class Stage:
    """A guest, its host's consoles, and a master that asks for them."""

    bus: MemoryBus
    hypervisor: Hypervisor
    vm_uuid: str

    async def ask(self, request: ConsoleMessage) -> ConsoleResponse:
        data = await self.bus.request(SUBJECT, encode(request), timeout_s=WAIT_S)
        answer: ConsoleResponse = decode(data, ConsoleResponse)  # type: ignore[arg-type]
        return answer

    async def open(
        self, console: str, protocol: ConsoleProtocol = VT100, incarnation: int = 1
    ) -> ConsoleResponse:
        return await self.ask(
            OpenConsole(
                console=console, vm_uuid=self.vm_uuid, incarnation=incarnation, protocol=protocol
            )
        )

    async def hears(self, console: str, words: bytes) -> bytes:
        """Read until the console has said these words."""
        heard = b""
        async with asyncio.timeout(WAIT_S):
            while words not in heard:
                answer = await self.ask(ReadConsole(console=console))
                assert isinstance(answer, ConsoleBytes)
                heard += answer.data
        return heard

    async def ends(self, console: str) -> None:
        async with asyncio.timeout(WAIT_S):
            while await self.ask(ReadConsole(console=console)) != ConsoleEnded():
                pass


@contextlib.asynccontextmanager
async def stage(kind: str) -> AsyncIterator[Stage]:
    async with contextlib.AsyncExitStack() as stack:
        if kind == REAL:
            guest = await stack.enter_async_context(booted(has_vnc=True))
            hypervisor: Hypervisor = guest.hypervisor
            vm_uuid = guest.config.vm_uuid
            consoles: Consoles = LocalConsoles()
        else:
            hypervisor, vm_uuid, consoles = await simulated_guest()
        broker = MemoryBroker(random.Random(1))
        agent, master = MemoryBus(broker, "agent"), MemoryBus(broker, "master")
        service = stack.enter_context(
            contextlib.closing(ConsoleService(hypervisor, consoles, HostConsole("cat", "here")))
        )
        await stack.enter_async_context(
            serving_requests(
                agent, SUBJECT, RequestRouter(service.handle_request, hypervisor.find_domains)
            )
        )
        yield Stage(master, hypervisor, vm_uuid)
        assert broker.internal_errors == []


async def simulated_guest() -> tuple[Hypervisor, str, Consoles]:
    fabric = SimulatedFabric()
    hypervisor = SimulatedHypervisor(fabric, "a")
    await hypervisor.open()
    guest = config(platform={"acpi_s3": "true", HAS_AGENT: "true"})
    await hypervisor.start(guest, paused=False)
    return hypervisor, guest.vm_uuid, SimulatedConsoles(fabric, "a")


async def test_a_host_has_a_console_of_its_own_as_text_and_as_a_screen() -> None:
    async with stage(SIMULATED) as host:
        host.vm_uuid = ""
        assert await host.open("text") == ConsoleBytes()
        assert await host.ask(WriteConsole(console="text", data=b"hello\r")) == ConsoleBytes()
        await host.hears(
            "text", b"hello\r\nhello"
        )  # The terminal's echo, and the program's answer.
        assert await host.open("screen", RFB) == ConsoleBytes()
        assert await host.hears("screen", b"\n") == b"RFB 003.008\n"
        for console in ("text", "screen"):
            assert await host.ask(CloseConsole(console=console)) == ConsoleBytes()


@on_every_host
async def test_a_text_console_carries_the_guests_output_until_the_guest_ends(kind: str) -> None:
    async with stage(kind) as host:
        assert await host.open("one") == ConsoleBytes()
        await host.hears("one", b"tick " if kind == REAL else host.vm_uuid.encode())
        # A guest's terminal repeats what is typed into it.
        assert await host.ask(WriteConsole(console="one", data=b"hello")) == ConsoleBytes()
        await host.hears("one", b"hello")
        if kind == REAL:
            await qemus_screen_speaks_rfb_to_any_number_of_viewers(host)

        await host.hypervisor.destroy(host.vm_uuid, 1)

        await host.ends("one")
        assert await host.ask(WriteConsole(console="one", data=b"?")) == ConsoleEnded()


async def qemus_screen_speaks_rfb_to_any_number_of_viewers(host: Stage) -> None:
    for console in ("viewer 1", "viewer 2"):
        assert await host.open(console, RFB) == ConsoleBytes()
        assert await host.hears(console, b"\n") == b"RFB 003.008\n"


@on_every_host
async def test_the_newest_client_gets_the_console_and_a_stale_one_is_refused(kind: str) -> None:
    async with stage(kind) as host:
        await host.open("one")
        await host.open("two")

        await host.ends("one")
        await host.hears("two", b"tick " if kind == REAL else b"simulated")
        stale = await host.open("three", incarnation=2)
        assert isinstance(stale, ConsoleEnded)
        assert (stale.code, stale.parameters[0]) == ("VM_BAD_POWER_STATE", host.vm_uuid)
        assert await host.ask(ReadConsole(console="three")) == ConsoleEnded()


async def test_opening_a_console_wakes_a_sleeping_guest() -> None:
    async with stage(SIMULATED) as host:
        await host.hypervisor.signal(host.vm_uuid, 1, SendTrigger(trigger=VmTrigger.SLEEP))
        assert [x.is_asleep for x in await host.hypervisor.inventory()] == [True]
        assert await host.open("one") == ConsoleBytes()
        assert [x.is_asleep for x in await host.hypervisor.inventory()] == [False]


async def test_a_simulated_guest_has_no_screen() -> None:
    async with stage(SIMULATED) as host:
        refused = await host.open("one", RFB)
        assert isinstance(refused, ConsoleEnded)
        assert refused.code == "OPERATION_NOT_ALLOWED"


async def test_an_unread_console_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consoles_module, "IDLE_TIMEOUT_S", 0.05)
    async with stage(SIMULATED) as host:
        await host.open("one")
        # Fixed delay: the idle timer is on this event loop, so it fires first.
        await asyncio.sleep(0.2)
        assert await host.ask(ReadConsole(console="one")) == ConsoleEnded()


async def test_a_read_without_new_output_returns_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(consoles_module, "READ_WAIT_S", 0.05)
    async with stage(SIMULATED) as host:
        await host.open("one")
        await host.hears("one", b"\n")
        assert await host.ask(ReadConsole(console="one")) == ConsoleBytes()


async def test_a_host_limits_the_number_of_consoles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consoles_module, "CONSOLES_MAX", 1)
    assert CONSOLES_MAX > 1
    async with stage(SIMULATED) as host:
        await host.open("one")
        refused = await host.open("two")
        assert isinstance(refused, ConsoleEnded)
        assert refused.code == "OPERATION_NOT_ALLOWED"
        await host.ask(CloseConsole(console="one"))
        assert await host.open("two") == ConsoleBytes()


async def test_an_open_that_is_repeated_is_the_same_console() -> None:
    async with stage(SIMULATED) as host:
        await host.open("one")
        assert await host.open("one") == ConsoleBytes()
        await host.hears("one", b"simulated")


async def test_a_malformed_request_is_not_answered() -> None:
    async with stage(SIMULATED) as host:
        with pytest.raises(OSError, match="timed out"):
            await host.bus.request(SUBJECT, b"\xc1nonsense", timeout_s=0.1)


def test_the_host_console_says_that_a_login_needs_root() -> None:
    code = f"import {program.__name__} as p; p.os.geteuid = lambda: 1; p._exec_login(['login'], '')"
    shown = subprocess.run(
        [sys.executable, "-c", code], input=b"", capture_output=True, timeout=60, check=False
    )
    assert shown.stdout == b"login: the agent does not run as root\n"
