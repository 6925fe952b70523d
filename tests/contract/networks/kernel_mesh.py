"""Private networks between three hosts, which are namespaces. See test_stock_kernel.py."""

import asyncio
import multiprocessing
import os
import re
import socket
import struct
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.networks import mesh as mesh_module
from host_agent.shell.networks.mesh import HostMesh, can_build_mesh
from shared.hardware.host_conditions import Failure
from shared.protocol.guest_networks import PRIVATE_MTU_DEFAULT, Mesh, MeshPeer, private_bridge
from tests.contract.networks.rig import LIBC, inside, new_socket, passes, sh

CLONE_NEWNS, CLONE_NEWNET, IP_MTU_DISCOVER, IP_PMTUDISC_DO = 0x20000, 0x40000000, 10, 2
NETWORKS = {5: PRIVATE_MTU_DEFAULT, 6: PRIVATE_MTU_DEFAULT}
SECRET = b"the text of a guest"


class MeshHost:
    """A process with a network and mounts of its own, which evaluates the tests' expressions."""

    def __init__(self, number: int, directory: Path) -> None:
        self.number, (self._pipe, far) = number, multiprocessing.Pipe()
        directory.mkdir()
        if not (pid := os.fork()):
            self._serve(far, directory)
        self.pid, self.namespace = pid, f"/proc/{pid}/ns/net"
        self.key = self.run("mesh.public_key()")
        sh(f"ip link add cable{number} up master lan type veth peer name eth0 netns {pid}")
        self.sh(f"ip address add 192.0.2.{number}/24 dev eth0; ip link set eth0 up")

    def _serve(self, pipe: Any, directory: Path):
        assert LIBC.unshare(CLONE_NEWNS | CLONE_NEWNET) == 0
        sh("mount --make-rprivate /; mount -t tmpfs tmpfs /run/netns; mount -t sysfs sysfs /sys")
        names: dict[str, Any] = {
            "mesh": HostMesh(directory),
            "sh": sh,
            "module": mesh_module,
            "HostMesh": HostMesh,
        }
        runner = asyncio.Runner()
        while True:
            try:
                expression, names["value"] = pipe.recv()
                result = eval(expression, names | {"directory": directory})
                pipe.send(runner.run(result) if asyncio.iscoroutine(result) else result)
            except Exception as error:  # noqa: BLE001
                pipe.send(error)

    def run(self, expression: str, value: object = None):
        self._pipe.send((expression, value))
        if isinstance(result := self._pipe.recv(), Exception):
            raise result
        return result

    def sh(self, script: str):
        return self.run("sh(value)", script)

    def join(self, hosts: list[MeshHost], networks: dict[int, int] = NETWORKS) -> None:
        peers = tuple(
            MeshPeer(
                name=f"host{x.number}",
                number=x.number,
                key=x.key,
                address=f"192.0.2.{x.number}",
                is_live=True,
                is_expected=True,
            )
            for x in hosts
            if x is not self
        )
        self.run("mesh.set_mesh(value)", Mesh(networks=networks, number=self.number, peers=peers))
        assert not self.run("mesh._error")

    def plug(self, guest: str, tunnel_id: int, address: str) -> None:
        sh(
            f"ip netns add {guest}; ip link add vnet_{guest} netns {self.pid} type veth peer name eth0 netns {guest}"
        )
        sh(f"ip -n {guest} address add {address}/24 dev eth0; ip -n {guest} link set eth0 up")
        self.sh(f"ip link set vnet_{guest} master {private_bridge(tunnel_id)} up")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    assert can_build_mesh()
    sh("mkdir -p /run/netns; ip link add lan up type bridge; ip address add 192.0.2.9/24 dev lan")
    made = [MeshHost(x, tmp_path_factory.mktemp("hosts") / "agent") for x in (1, 2, 3)]
    assert ":1D27 " not in Path(f"/proc/{made[0].pid}/net/udp").read_text()
    for host in made:
        host.join(made)
        host.plug(f"g{host.number}", 5, f"10.0.0.{host.number}")
    made[1].plug("other", 6, "10.0.0.4")
    yield made
    for host in made:
        os.kill(host.pid, 9)


def reaches(source, target, address, data=b"x"):
    with (
        new_socket(source, address, socket.SOCK_DGRAM) as sender,
        new_socket(target, address, socket.SOCK_DGRAM) as receiver,
    ):
        receiver.bind(("", 2000))
        sender.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)
        sender.connect((address, 2000))
        for _ in range(5):  # WireGuard repeats a handshake after five seconds.
            with suppress(OSError):
                if passes(sender, receiver, data):
                    return True
    return False


def capture(namespace, interface):
    with inside(namespace):
        end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    end.bind((interface, 3))
    end.setblocking(False)
    return end


def captured(end):
    frames = []
    with end, suppress(BlockingIOError):
        while True:
            frames.append(end.recv(65536))
    return frames


def test_guests_exchange_full_frames_that_nobody_else_can_read(hosts):
    cable = capture("host", "cable1")
    for number in (2, 3):
        assert reaches(
            "g1", f"g{number}", f"10.0.0.{number}", SECRET.ljust(PRIVATE_MTU_DEFAULT - 28)
        )
    frames = captured(cable)
    assert max(map(len, frames)) > PRIVATE_MTU_DEFAULT
    assert not any(SECRET in frame for frame in frames)
    assert not any(int.from_bytes(x[20:22]) & 0x3FFF for x in frames if x[12:14] == b"\x08\x00")
    # An emulated NIC does not know the MTU.
    assert reaches("g2", "g3", "10.0.0.3", bytes(1472))
    assert not reaches("g1", "other", "10.0.0.4")


def test_a_neighbor_cannot_inject_a_frame_and_the_host_has_no_address(hosts):
    guest, frame = (
        capture("g1", "eth0"),
        b"\xff" * 6 + b"\x02\0\0\0\0\x09\x88\xb5" + b"injected".ljust(46),
    )
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        for port in (4789, 7463):
            sender.sendto(struct.pack("!II", 0x08000000, 5 << 8) + frame, ("192.0.2.1", port))
    # Fixed delay: nothing signals that a packet was dropped.
    time.sleep(1)
    assert not any(b"injected" in x for x in captured(guest))
    assert ":12B5 " not in Path(f"/proc/{hosts[0].pid}/net/udp").read_text()
    assert "inet" not in hosts[0].sh(
        f"ip address show {private_bridge(5)}; ip address show tunnel000005"
    )


@pytest.mark.parametrize(
    "damage",
    [
        "ip netns delete vmpool-mesh",
        "ip link delete tunnel000005",
        "ip -n vmpool-mesh link delete vmpool-mesh",
    ],
)
def test_a_new_agent_builds_the_stored_mesh_again(hosts, damage):
    hosts[0].sh(f"{damage}; sleep 1")
    hosts[0].run("HostMesh(directory).prepare()")
    assert reaches("g1", "g2", "10.0.0.2")


def test_a_removed_host_loses_its_access_and_reports_its_tunnels(hosts):
    for host in hosts[:2]:
        host.join(hosts[:2])
    assert not reaches("g3", "g1", "10.0.0.1")
    assert reaches("g2", "g1", "10.0.0.1")
    assert not hosts[2].run("mesh.check()")
    hosts[2].run("setattr(module, 'SILENCE_TIMEOUT_S', 0)")
    conditions = hosts[2].run("mesh.check()")
    assert [(x.subject, x.failure) for x in conditions] == [
        (private_bridge(x), Failure.FAILS) for x in NETWORKS
    ]
    assert "host1, host2" in conditions[0].detail


def test_a_host_without_private_networks_has_no_open_port(hosts):
    assert ":1D27 " in Path(f"/proc/{hosts[0].pid}/net/udp").read_text()
    hosts[0].join(hosts, {})
    assert ":1D27 " not in Path(f"/proc/{hosts[0].pid}/net/udp").read_text()
    assert not re.search("private|tunnel0|mesh", hosts[0].sh("ip link; ip netns"))
