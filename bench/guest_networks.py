"""Measures security groups and private networks against rules and tunnels that are made by hand.

Usage, as root: python -m bench.guest_networks

It runs under Debian's kernel on an emulated CPU, with namespaces as guests, so only ratios count.
"""

import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from rich.console import Console

from bench.results import BenchmarkResult, median_pair, results_table
from deploy.lab.hosts import default_cache
from shared.protocol.guest_networks import PRIVATE_MTU_DEFAULT
from tests.contract.networks.kernel_mesh import MeshHost
from tests.contract.networks.rig import Host, new_socket, sh
from tests.support.linux.stock_kernel import run_under_stock_kernel

VIFS, RULES, ROUNDS, PORT = 100, 50, 7, 5000
SAMPLE_S: Final = 1.5
BY_HAND: Final = f"""table bridge by_hand {{ chain forward {{
    type filter hook forward priority 0; policy drop;
    ct state established,related accept; ether type arp accept; tcp dport {PORT} accept
}}; }}"""


def _rate(source: str, target: str, address: str, *, is_bulk: bool = True) -> float:
    """Return the MB/s of one TCP connection, or else its round trips per second."""

    def serve(connection: socket.socket) -> None:
        buffer = bytearray(1 << 20)
        while connection.recv_into(buffer):
            if not is_bulk:
                connection.send(b"x")

    with new_socket(target, address) as listener, ThreadPoolExecutor() as threads:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address, PORT))
        listener.listen()
        with new_socket(source, address) as client:
            client.settimeout(30)
            client.connect((address, PORT))
            served = threads.submit(serve, listener.accept()[0])
            data, count, began = bytes(250_000 if is_bulk else 1), 0, time.monotonic()
            while time.monotonic() - began < SAMPLE_S:
                client.sendall(data)
                count += is_bulk or len(client.recv(1))
        served.result()
    return count / (4 if is_bulk else 1) / (time.monotonic() - began)


def _compare(
    name: str, unit: str, own: Callable[[], float], by_hand: Callable[[], float]
) -> BenchmarkResult:
    value, floor = median_pair([(own(), by_hand()) for _ in range(ROUNDS)])
    return BenchmarkResult(
        name=name,
        value=value,
        unit=unit,
        floor_name="by hand",
        floor=floor,
        goal=0.9 * floor,
        is_time=False,
    )


def _measure_groups(directory: Path) -> list[BenchmarkResult]:
    """Compare two machines, which are namespaces with a bridge each. Both ends are filtered."""
    macs = {f"g{number}": f"02:00:00:00:01:{number:02x}" for number in range(VIFS)}
    sh(
        "ip netns add manual; ip link add br0 up type bridge; ip -n manual link add br0 up type bridge"
    )
    for number in (0, 1):
        for machine, guest in (("", f"g{number}"), ("-n manual", f"m{number}")):
            sh(f"""ip netns add {guest}
                ip {machine} link add vnet_{guest} up master br0 type veth peer name eth0 netns {guest}
                ip -n {guest} link set eth0 address {macs[f"g{number}"]} up
                ip -n {guest} address add 10.1.0.{number + 1}/24 dev eth0""")
    idle = (f"link add vnet_{x} master br0 type veth peer name idle_{x}\n" for x in [*macs][2:])
    sh("ip -batch -", "".join(idle))
    sh("ip netns exec manual nft -f -", BY_HAND)
    host = Host(directory, macs)
    host.identify()
    others = [f"in tcp {1000 + 2 * x} from 10.{x}.0.0/16" for x in range(RULES - 3)]
    host.assign(
        most=16_384,
        **{
            x: [["out any", f"in udp {n + 1}", *others, f"in tcp {PORT}"]]
            for n, x in enumerate(macs)
        },
    )
    return [
        _compare(
            f"{VIFS} VIFs of {RULES} rules",
            unit,
            *(partial(_rate, f"{x}0", f"{x}1", "10.1.0.2", is_bulk=is_bulk) for x in "gm"),
        )
        for unit, is_bulk in (("MB/s", True), ("round trips/s", False))
    ]


def _measure_tunnel(directory: Path) -> BenchmarkResult:
    sh("ip link add lan up type bridge")
    hosts = [MeshHost(number, directory / f"host{number}") for number in (1, 2)]
    keys = [sh("wg genkey") for _ in hosts]
    for host, key, other_key in zip(hosts, keys, keys[::-1], strict=True):
        own, other, peer = host.number, 3 - host.number, sh("wg pubkey", other_key).strip()
        host.join(hosts)
        host.plug(f"p{own}", 5, f"10.2.0.{own}")
        (key_file := directory / f"key{own}").write_text(key)
        host.sh(f"""ip link add wg0 type wireguard; ip address add 10.3.0.{own}/24 dev wg0; ip link set wg0 up
            wg set wg0 listen-port 51820 private-key {key_file} peer {peer} \
                allowed-ips 10.3.0.{other} endpoint 192.0.2.{other}:51820
            ip link add private000001 up type bridge
            ip link add vx0 up master private000001 type vxlan id 1 remote 10.3.0.{other} dstport 4789""")
        host.plug(f"h{own}", 1, f"10.2.0.{own}")
        sh(f"for x in p h; do ip -n ${{x}}{own} link set eth0 mtu {PRIVATE_MTU_DEFAULT}; done")
    return _compare(
        "private network", "MB/s", *(partial(_rate, f"{x}1", f"{x}2", "10.2.0.2") for x in "ph")
    )


def main() -> None:
    """Print the results. Outside the virtual machine, start it."""
    if not os.environ.get("IS_DISPOSABLE"):
        command = f"cd {Path.cwd()}; IS_DISPOSABLE=1 {sys.executable} -m bench.guest_networks"
        ended = run_under_stock_kernel(
            command, cache=default_cache(), packages=("wireguard-tools",), timeout_s=1_800
        )
        print(ended.output)
        sys.exit(ended.code)
    with tempfile.TemporaryDirectory() as name:
        results = [*_measure_groups(Path(name)), _measure_tunnel(Path(name))]
    Console(width=120).print(results_table(results))


if __name__ == "__main__":
    main()
