"""Prevents a simulation from affecting real systems.

The state of a real pool names mail servers, webhooks and other pools. This module replaces the parts
of a master that contact them. Fence devices and hosts are simulated too, and `SimulationLoop`
resolves no names.

The state also names the pool's files, and a simulation often runs as root on one of its machines.
An adapter without an in-memory implementation would therefore change the real pool, and would make
the run depend on real time. An audit hook (PEP 578) refuses such calls before they take effect. It
protects against mistakes in vmpool's own code, and is not a sandbox.
"""

import asyncio
import os
import sys
from functools import cache
from typing import Any, Final
from weakref import WeakSet

from pool_master.core.cross_pool.migrate_send import MigrationRequest
from pool_master.core.state.arguments import Outgoing
from pool_master.core.state.pool import Pool
from pool_master.shell.http.outbound import AddressFilter
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.channels import Channel
from vmpool.simulator.world.virtual_time import OWNER

_REFUSED_EVENTS: Final = frozenset(
    (
        *("subprocess.Popen", "os.fork", "os.kill", "os.killpg", "os.posix_spawn", "os.system"),
        *("socket.bind", "socket.connect", "socket.sendmsg", "socket.sendto"),
        *("os.chmod", "os.chown", "os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir"),
        *("os.symlink", "os.truncate", "open"),
    )
)
_WRITE_FLAGS: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT

_isolated_loops: Final = WeakSet[asyncio.AbstractEventLoop]()


class NoAlertChannels(AlertSettings):
    """Alert settings without channels, regardless of the pool's settings."""

    def channels(self, pool: Pool) -> dict[str, Channel]:
        del pool
        return {}


async def send_to_no_pool(
    _arguments: Outgoing, _request: MigrationRequest, _address_filter: AddressFilter
) -> None:
    """Send nothing, so that the other pool of a migration appears to be unreachable."""


class IsolationError(AssertionError):
    """A simulation tried to use the real machine, which is a defect in vmpool."""


def isolate(loop: asyncio.AbstractEventLoop) -> None:
    """Make the code on this loop raise IsolationError if it tries to change the machine.

    This covers writing files, sending network traffic, and starting or signaling processes. It
    also covers the worker threads to which simulated processes pass their context.
    """
    _install_hook()
    _isolated_loops.add(loop)


@cache
def _install_hook() -> None:
    """Install the hook once, because Python cannot remove it."""
    sys.addaudithook(_refuse_changes)


def _is_isolated() -> bool:
    try:
        return asyncio.get_running_loop() in _isolated_loops
    except RuntimeError:  # This may be a worker thread.
        return OWNER.get() is not None and not all(x.is_closed() for x in _isolated_loops)


def _refuse_changes(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in _REFUSED_EVENTS or not _is_isolated():
        return
    if event == "open":
        path, _mode, flags = arguments
        # An integer is a descriptor that is already open.
        if isinstance(path, int) or not flags & _WRITE_FLAGS:
            return
    # An import may write bytecode.
    if not (arguments and "__pycache__" in str(arguments[0])):
        raise IsolationError(f"the simulation tried to use the real machine: {event}{arguments}")
