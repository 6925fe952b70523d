"""Detecting a real Linux guest's open ports, even in a network without addresses."""

import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from host_agent.shell.networks.bridges import can_create_bridges, create_internal_bridges
from host_agent.shell.networks.open_ports import probe_port
from shared.protocol.messages import NicConfig
from shared.protocol.requests.metrics import PortProbeResult, ProbePort

pytestmark = pytest.mark.skipif(
    not can_create_bridges() or shutil.which("unshare") is None, reason="needs root and ip"
)
GIVES_ADDRESSES = pytest.mark.skipif(shutil.which("dnsmasq") is None, reason="there is no dnsmasq")
MAC = "02:00:00:00:00:42"
LISTENS = """
import socket, sys
with socket.create_server(("::", 22), family=socket.AF_INET6, dualstack_ipv6=True):
    print("ready", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def machine(bridge: str) -> Iterator[tuple[str, ...]]:
    """A machine on the bridge that listens at port 22: what a command begins with that runs there.

    It ends with the test, and its interface with it.
    """
    create_internal_bridges([NicConfig(device="0", mac=MAC, bridge=bridge, is_internal=True)])
    command = ("unshare", "--net", sys.executable, "-c", LISTENS)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdin is not None
        assert process.stdout.readline() == b"ready\n"
        pid, tap = str(process.pid), f"{bridge}t"
        inside = ("nsenter", f"--net=/proc/{pid}/ns/net")
        for words in (
            f"ip link add {tap} master {bridge} type veth peer name eth0 address {MAC} netns {pid}",
            f"ip link set {tap} up",
        ):
            subprocess.run(words.split(), check=True)
        subprocess.run((*inside, *["ip", "link", "set", "dev", "eth0", "up"]), check=True)
        yield inside
        process.stdin.close()


async def seen(bridge: str, port: int, mac: str = MAC) -> PortProbeResult:
    return await probe_port(ProbePort(nics={mac: bridge}, port=port))


@pytest.mark.usefixtures("machine")
async def test_an_open_port_is_detected_in_a_network_without_addresses(bridge: str) -> None:
    # A guest does not respond until duplicate address detection has finished.
    while not (await seen(bridge, 22)).is_open:
        pass
    assert not (await seen(bridge, 23)).is_open
    assert not (await seen(bridge, 22, "02:00:00:00:00:43")).is_open


@contextmanager
def without_ipv6(machine: tuple[str, ...], folder: Path, *, is_static: bool) -> Iterator[None]:
    """Give the machine only IPv4, with an unknown static address or one that it requests."""
    off = "echo 1 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6"
    subprocess.run((*machine, "sh", "-c", off), check=True)
    script = folder / "configure"
    script.write_text('#!/bin/sh\n[ -z "$ip" ] || ip address replace $ip/24 dev eth0\n')
    script.chmod(0o755)
    command = ["busybox", "udhcpc", "-f", "-i", "eth0", "-s", str(script), "-A", "1"]
    if is_static:
        subprocess.run(
            (*machine, *["ip", "address", "add", "10.1.2.3/24", "dev", "eth0"]), check=True
        )
        command = ["busybox", "ping", "10.1.2.1"]
    with subprocess.Popen((*machine, *command), stdout=subprocess.DEVNULL) as asking:
        try:
            yield
        finally:
            asking.kill()


@pytest.mark.skipif(shutil.which("busybox") is None, reason="there is no busybox")
@pytest.mark.parametrize("is_static", [True, pytest.param(False, marks=GIVES_ADDRESSES)])
async def test_a_guest_without_ipv6_is_seen_by_its_own_address_or_one_that_it_is_given(
    bridge: str, machine: tuple[str, ...], tmp_path: Path, is_static: bool
) -> None:
    with without_ipv6(machine, tmp_path, is_static=is_static):
        while not (await seen(bridge, 22)).is_open:
            pass
        assert not (await seen(bridge, 23)).is_open


async def in_service(bridge: str, port: int, *addresses: str) -> bool:
    asked = ProbePort(nics={MAC: bridge}, port=port, is_in_service=True, addresses=addresses)
    return (await probe_port(asked)).is_open


@pytest.mark.usefixtures("machine")
async def test_a_guest_in_service_is_seen_in_an_internal_network(bridge: str) -> None:
    while not await in_service(bridge, 22):
        pass
    assert not await in_service(bridge, 23)


@GIVES_ADDRESSES
@pytest.mark.skipif(shutil.which("busybox") is None, reason="there is no busybox")
async def test_a_guest_in_service_is_given_no_address(
    bridge: str, machine: tuple[str, ...], tmp_path: Path
) -> None:
    with without_ipv6(machine, tmp_path, is_static=False):
        assert not any([await in_service(bridge, 22) for _ in range(3)])
        assert b"inet " not in output_of(*machine, "ip", "address", "show", "eth0")


def output_of(*command: str) -> bytes:
    return subprocess.run(command, check=True, capture_output=True).stdout


async def test_a_guest_is_seen_at_its_address_where_its_host_reaches_that(
    bridge: str, machine: tuple[str, ...]
) -> None:
    output_of("ip", "link", "set", "dev", f"{bridge}t", "nomaster")
    output_of("ip", "address", "add", "198.18.77.1/30", "dev", f"{bridge}t")
    output_of(*machine, "ip", "address", "add", "198.18.77.2/30", "dev", "eth0")
    while not await in_service("none", 22, "198.18.77.2"):
        pass
    assert not await in_service("none", 23, "198.18.77.2")


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0", "::ffff:127.0.0.1", "localhost"])
async def test_a_guests_address_cannot_direct_a_probe_to_host_only_services(address: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as own:
        assert not await in_service("none", own.getsockname()[1], address)


async def test_ports_are_not_probed_in_other_networks() -> None:
    bridges = [name for _, name in socket.if_nameindex()]
    for bridge in (*bridges[:1], "none"):
        assert await seen(bridge, 22) == PortProbeResult(is_internal=False)
