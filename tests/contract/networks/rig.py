"""Bridges with namespaces as guests, and a real `GroupFilter`. Only for a disposable machine."""

import asyncio
import ctypes
import os
import socket
import subprocess
from collections.abc import Container, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from host_agent.core.networks.filter_state import Tap
from host_agent.shell.networks.enforcement import read_links
from host_agent.shell.networks.group_filter import GroupFilter
from shared.protocol.guest_networks import FilteredNic, GuestNic, NetworkPolicy, PolicyResponse

LIBC = ctypes.CDLL(None)


def sh(script: str, text: str | None = None) -> str:
    assert os.environ.get("IS_DISPOSABLE"), "test_stock_kernel.py runs this in a virtual machine"
    done = subprocess.run(
        ["sh", "-ec", script], input=text, text=True, capture_output=True, check=False
    )
    assert not done.returncode, (script, done.stderr)
    return done.stdout


@contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Enter a network namespace, by its name or its path."""
    with Path("/proc/thread-self/ns/net").open() as own:
        with Path(
            "/proc/1/ns/net" if namespace == "host" else Path("/run/netns", namespace)
        ).open() as other:
            assert LIBC.setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            assert LIBC.setns(own.fileno(), 0) == 0


def new_socket(namespace: str, address: str, kind: int = socket.SOCK_STREAM) -> socket.socket:
    with inside(namespace):
        made = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    made.settimeout(1.5)
    return made


def passes(sender, receiver, data=b"x"):
    sender.send(data)
    try:
        return receiver.recv(len(data)) == data
    except TimeoutError:
        return False


class Host:
    """The filter of a host whose tap device vnet_NAME belongs to the VM NAME."""

    def __init__(self, directory: Path, macs: dict[str, str]) -> None:
        self.filter, self.macs, self.runner = GroupFilter(directory), macs, asyncio.Runner()

    def identify(self, *, unknown: Container[str] = ()) -> None:
        links = read_links(())
        taps = {x.index: x.name.removeprefix("vnet_") for x in links.by_name.values() if x.is_tap}
        owners = {
            i: None if x in unknown else Tap(GuestNic(x, self.macs[x])) for i, x in taps.items()
        }
        self.filter.set_interfaces(links, owners)

    def assign(self, *, most: int = 1000, **groups: Any) -> None:
        """Give each named VM its groups, each a list of rules. All other VMs get none."""
        rules = {repr(x): tuple(x) for each in groups.values() for x in each}
        nics = (
            FilteredNic(GuestNic(x, self.macs[x]), tuple(map(repr, y))) for x, y in groups.items()
        )
        policy = NetworkPolicy(nics=tuple(nics), connections_max=most)
        response = PolicyResponse(
            term=1, digest="", policy=policy, groups=rules, vms=tuple(self.macs)
        )
        self.runner.run(self.filter.set_policy(response))
