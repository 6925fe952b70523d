"""The networks between `LinuxMachine`s. They exist only in a private network namespace."""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from enum import IntEnum
from pathlib import Path
from typing import BinaryIO, Final

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_CLONE_NEWNET: Final = 0x40000000
_TEST_PROCESS_NUMBER: Final = 254


class Network(IntEnum):
    """A network to which every machine is connected.

    Tests send their commands over CONTROL, so they can disconnect all other networks.
    """

    CONTROL = 0
    MANAGEMENT = 1
    STORAGE_A = 2
    STORAGE_B = 3

    @property
    def bridge(self) -> str:
        """The name of the network's bridge."""
        return f"br{self.value}"

    @property
    def gateway(self) -> str:
        """The address of the test process on this network."""
        return self.address(_TEST_PROCESS_NUMBER)

    def address(self, number: int) -> str:
        """Return the address of machine `number` on this network."""
        return f"10.78.{self.value}.{number}"


STORAGE_NETWORKS: Final = (Network.STORAGE_A, Network.STORAGE_B)


def ip(*commands: str) -> None:
    """Run commands of `ip`, each given as one string."""
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def join_network_namespace(namespace: BinaryIO) -> None:
    """Move the calling thread into the network namespace of an open file. Requires root."""
    if _LIBC.setns(namespace.fileno(), _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextmanager
def new_network_namespace() -> Iterator[None]:
    """Move the calling thread into a new network namespace during the block.

    Threads and processes that the block starts inherit the namespace. The kernel removes the
    namespace and its interfaces when the last of them has exited.
    """
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        if _LIBC.unshare(_CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        try:
            yield
        finally:
            join_network_namespace(original)


@contextmanager
def private_networks() -> Iterator[None]:
    """Run the block in a new network namespace that has a bridge for each `Network`."""
    with new_network_namespace():
        ip("link set lo up")
        for network in Network:
            ip(
                f"link add {network.bridge} type bridge",
                f"address add {network.gateway}/24 dev {network.bridge}",
                f"link set {network.bridge} up",
            )
        yield
