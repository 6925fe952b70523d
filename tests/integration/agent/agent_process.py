"""Runs the agent as a real process."""

import json
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio

from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.fabric_store import DirectoryStore
from shared.messaging.topics import Topics
from tests.integration.agent.watchdogs import kill_watchdogs
from tests.support.agents import HOST, POOL, FakeLeader
from tests.support.nats import RunningNats, connected, running_nats

ENDED_S_MAX = 300.0


@asynccontextmanager
async def leading(folder: Path) -> AsyncIterator[tuple[RunningNats, FakeLeader]]:
    async with running_nats(folder) as server, connected(server, "leader") as bus:
        await bus.ensure_streams(Topics(POOL))
        leader = FakeLeader(bus)
        leader.peers = {HOST: "127.0.0.1:1", "another": "127.0.0.1:1"}
        await leader.serve()
        yield server, leader


class Program:
    """An agent process on a folder of its own."""

    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self.data = folder / "agent"
        self.fabric = SimulatedFabric(DirectoryStore(folder / "fabric"))
        self.config = folder / "agent.toml"
        self.config.write_text(
            f'pool = "{POOL}"\nnats_urls = ["{url}"]\nhost_uuid = "{HOST}"\n'
            f'hypervisor_uri = "simulated:{folder}/fabric?host=host1"\n'
            f'data_dir = "{self.data}"\npeer_port = 0\ntransfer_port = 0\npeer_listen = "127.0.0.1"\n'
            'address = "127.0.0.1"\n'
        )

    def start(
        self, pass_fds: tuple[int, ...] = (), *, entry: tuple[str, ...] = ("-m", "host_agent")
    ) -> subprocess.Popen[bytes]:
        arguments = [sys.executable, *entry, "--config", str(self.config)]
        with (self.folder / "log").open("ab") as log:
            return subprocess.Popen(arguments, stderr=log, pass_fds=pass_fds)

    def running(self) -> list[str]:
        return [guest.vm_uuid for guest in self.fabric.running_guests()]

    def end(self, process: subprocess.Popen[bytes]) -> None:
        process.kill()
        process.wait()
        kill_watchdogs(self.data)

    @property
    def watchdog(self) -> int:
        """The process id of the newest watchdog."""
        return int(json.loads((self.data / "watchdog.json").read_text())["pid"])

    @property
    def watchdog_order(self) -> dict[str, Any]:
        """Return the last instruction that the newest watchdog has received."""
        order: dict[str, Any] = json.loads((self.data / "watchdog.json").read_text())["order"]
        return order


async def ended(process: subprocess.Popen[bytes]) -> int:
    with anyio.fail_after(ENDED_S_MAX):
        while True:
            code = process.poll()
            if code is not None:
                return code
            await anyio.sleep(0.02)
