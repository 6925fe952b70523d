"""The agent of a simulated host neither sends packets to other machines nor mounts their shares.

The tests run in a network namespace without routes, whose kernel counts every attempt to leave it.
"""

import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace

from host_agent.shell.networks.bridges import can_create_bridges
from host_agent.shell.simulated.open_ports import CLOSED_PORT
from host_agent.shell.storage.without_nfs import REFUSAL
from shared.protocol.codec import decode, encode
from shared.protocol.devices import NicConfig
from shared.protocol.messages import CommandFailed, CommandSucceeded, StartDomain
from shared.protocol.requests.metrics import PortProbeResult, ProbePort
from shared.protocol.requests.probes import PROBE_TIMEOUT_S, ProbeStorage, StorageProbeResult
from shared.protocol.storage import AttachStorage, StorageConfig
from tests.integration.agent.agent_process import Program, leading
from tests.support.agents import HOST, FakeLeader, command, domain
from tests.support.linux.network import ip, new_network_namespace

pytestmark = [
    pytest.mark.nats,
    pytest.mark.skipif(not can_create_bridges(), reason="needs root and ip"),
]

MAC: Final = "02:00:00:00:00:01"
SERVER: Final = "192.0.2.1"


@pytest.fixture(autouse=True)
def _only_loopback() -> Iterator[None]:
    with new_network_namespace():
        ip("link set lo up")
        yield


def unroutable_packets() -> int:
    names, values = Path("/proc/thread-self/net/snmp").read_text().splitlines()[:2]
    return int(values.split()[names.split().index("OutNoRoutes")])


@asynccontextmanager
async def host_with_guest(directory: Path) -> AsyncIterator[FakeLeader]:
    nic = NicConfig(device="0", mac=MAC, bridge="xenbr0")
    guest = replace(domain(platform={CLOSED_PORT: "23"}), nics=(nic,))
    async with leading(directory / "nats") as (server, leader):
        leader.extra_s = 120.0
        program = Program(directory, server.url)
        process = program.start()
        try:
            await leader.send(HOST, command("start", StartDomain(config=guest)))
            assert isinstance(await leader.outcome("start"), CommandSucceeded)
            yield leader
        finally:
            program.end(process)


async def query[T](leader: FakeLeader, request: ProbePort | ProbeStorage, result: type[T]) -> T:
    topic = leader.topics.requests(HOST)
    response = await leader.bus.request(topic, encode(request), timeout_s=PROBE_TIMEOUT_S)
    return decode(response, result)


async def test_a_simulated_guests_port_is_probed_without_packets(tmp_path: Path) -> None:
    probe = ProbePort(nics={MAC: "xenbr0"}, port=22, is_in_service=True, addresses=(SERVER,))
    probes = (probe, replace(probe, port=23), replace(probe, nics={}))
    async with host_with_guest(tmp_path) as leader:
        before = unroutable_packets()
        results = [await query(leader, each, PortProbeResult) for each in probes]
        assert unroutable_packets() == before
    assert [each.is_open for each in results] == [True, False, False]


async def test_a_simulated_host_runs_no_nfs_program(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, share = tmp_path / "calls", f"{SERVER}:/vms"
    calls.touch()
    for name in ("mount", "showmount"):
        (tmp_path / name).write_text(f"#!/bin/sh\necho {name} >> {calls}\nexit 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    async with host_with_guest(tmp_path) as leader:
        probes = (ProbeStorage(server=SERVER), ProbeStorage(location=share))
        problems = [(await query(leader, each, StorageProbeResult)).error for each in probes]
        for kind in ("nfs", "iso"):
            config = {"location": share}
            sr = StorageConfig(sr_uuid=kind, type=kind, shared=True, device_config=config)
            await leader.send(HOST, command(kind, AttachStorage(storage=sr, is_new=True)))
            outcome = await leader.outcome(kind)
            assert isinstance(outcome, CommandFailed)
            problems.append(str(outcome))
    assert calls.read_text().split() == []
    assert all(REFUSAL in each for each in problems)
