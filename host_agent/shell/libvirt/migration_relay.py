"""Adapts a guest's CPU description on the source, for a destination without a migration proxy.

libvirt has no API that changes a migration's cookie (core/domains/topology_features.py). The local
libvirt therefore reaches a `qemu+tcp` destination through a Unix socket of the agent, if the QEMU
versions require that. If the agent exits, the effect is that of a broken network connection.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import urlsplit

import structlog

from host_agent.core.domains.topology_features import QemuHost
from host_agent.core.incoming_migration.calls import NotAllowed, Procedure, read_call
from host_agent.core.incoming_migration.definitions import with_adapted_cpu
from host_agent.shell.incoming_migration.proxy import SYSTEM_URI, forward_responses, read_message
from host_agent.shell.libvirt.settings import MigrationTarget

CONNECT_TIMEOUT_S: Final = 30.0
_LIBVIRT_TCP_PORT: Final = 16_509

log = structlog.get_logger(__name__)


@asynccontextmanager
async def relay_if_needed(
    target: MigrationTarget, source: QemuHost
) -> AsyncIterator[MigrationTarget]:
    """Yield the target to pass to libvirt: a relay that runs during the block, or else `target`."""
    uri = urlsplit(target.destination_uri)
    destination = replace(source, version=target.qemu_version or source.version)
    is_alike = destination.reports_topology_features == source.reports_topology_features
    if is_alike or uri.scheme != "qemu+tcp":
        yield target
        return
    relay = partial(_relay, (uri.hostname or "", uri.port or _LIBVIRT_TCP_PORT), destination)
    with ExitStack() as stack:
        path = f"{stack.enter_context(TemporaryDirectory(prefix='vmpool-'))}/relay"
        stack.callback((await asyncio.start_unix_server(relay, path)).close)
        yield replace(target, destination_uri=f"qemu+unix://{uri.path}?socket={path}")


async def _relay(
    address: tuple[str, int],
    destination: QemuHost,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> None:
    """Forward one connection until either side closes it."""
    with ExitStack() as stack:
        stack.callback(writer.close)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                responses, remote = await asyncio.open_connection(*address)
            stack.callback(remote.close)
            stack.callback(asyncio.create_task(forward_responses(responses, writer)).cancel)
            while data := await read_message(reader):
                with suppress(NotAllowed):  # The destination decides which calls it accepts.
                    if (call := read_call(data, SYSTEM_URI)).procedure is Procedure.PREPARE:
                        data = with_adapted_cpu(data, call, destination)
                remote.write(data)
                await remote.drain()
        except (OSError, EOFError) as error:
            # libvirt reports the failed migration, but does not know the cause.
            log.warning("migration_relay.failed", why=repr(error))
