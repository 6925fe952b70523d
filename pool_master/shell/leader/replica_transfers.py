"""Connects the two hosts of each disk transfer for VM replication, and for moves and copies.

core/protection/host_replication/controller.py starts an export on the source host, and an import on
the target host that names the export's task as its sender. The leader only gives the target the URL
of the export. The target then fetches the data directly, so the transfer survives a leader change.
If the source host has no stream server, the leader relays the data, unless the pool has a migration
network.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

import structlog

from pool_master.core.rules.networks.migration_network import migration_route
from pool_master.core.state import arguments as args
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.shell.hosts.host_disk import HostDisk, TransferBroken, send_transfer_request
from pool_master.shell.log.changes import ChangeNotifier, while_running
from pool_master.shell.log.writer import Commit, Writer
from shared.messaging.bus import Bus
from shared.messaging.topics import Topics
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX, FetchTransfer, TransferPending
from shared.settings.definitions import MIGRATION_RATE, REPLICATION_RATE
from shared.xenapi.errors import XenApiError
from shared.xenapi.refs import TaskRef

POLL_INTERVAL_S: Final = 5.0
MIB: Final = 1024 * 1024

log = structlog.get_logger(__name__)


def transfers_between_hosts(pool: Pool) -> dict[TaskRef, TaskRef]:
    """Map the task of each host-to-host import in flight to the task of its export.

    Imports whose export has ended are omitted.
    """
    found = {}
    for task, operation in pool.in_flight(StorageOperationRecord).items():
        arguments = operation.arguments
        if operation.kind is StorageTask.IMPORT and isinstance(arguments, args.Transfer):
            found[task] = arguments.sender
    return {task: sender for task, sender in found.items() if sender in pool.operations}


def _move_of(pool: Pool, task: TaskRef) -> Move | None:
    return next((move for move in pool.in_flight(Move).values() if task in move.tasks), None)


def bandwidth_limit(pool: Pool, task: TaskRef) -> int:
    """Return the bandwidth limit of a transfer in bytes per second; 0 means no limit."""
    setting = MIGRATION_RATE if _move_of(pool, task) else REPLICATION_RATE
    return setting.value_in(pool.record.other_config) * MIB


class ReplicaTransfers:
    """Connects the exporting and the importing host of each replication transfer."""

    def __init__(self, writer: Writer, changes: ChangeNotifier, bus: Bus, topics: Topics) -> None:
        self._writer, self._changes = writer, changes
        self._bus, self._topics = bus, topics
        self._is_changed = asyncio.Event()
        writer.listeners.append(self._on_commit)

    def _on_commit(self, commit: Commit) -> None:
        del commit
        self._is_changed.set()

    async def run(self) -> None:
        """Connect existing and new transfers concurrently, until cancelled."""
        running: dict[TaskRef, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                self._is_changed.clear()
                running = {task: each for task, each in running.items() if not each.done()}
                for task, sender in transfers_between_hosts(self._writer.pool).items():
                    if task not in running:
                        connect = partial(self._connect, task, sender)
                        running[task] = group.create_task(connect())
                await self._is_changed.wait()

    async def _connect(self, task: TaskRef, sender: TaskRef) -> None:
        """Run the transfer from the export task `sender` to the import task `task`.

        Both sides are aborted if the transfer breaks. Returns when the import's operation has
        ended, or immediately if either operation or its host is gone.
        """
        target, source = self._disk(task), self._disk(sender)
        if target is None or source is None:
            return
        try:
            await self._transfer(source, target)
        except (TransferBroken, TimeoutError) as error:
            log.warning("copy.broken", task=task, why=repr(error))
            for disk in (source, target):
                await disk.end(is_complete=False)
        # Stay alive until the result is logged, so that `run` does not start the transfer again.
        while task in self._writer.pool.operations:
            await self._changes.wait(task, POLL_INTERVAL_S)

    def _disk(self, task: TaskRef) -> HostDisk | None:
        """Return a client for the disk transfer of `task`; None if its operation or host is gone."""
        pool = self._writer.pool
        operation = pool.operations.get(task)
        if not isinstance(operation, StorageOperationRecord) or operation.host not in pool.hosts:
            return None
        topic = self._topics.requests(pool.hosts[operation.host].uuid)
        return HostDisk(self._bus, topic, operation.command_id, task, pool.tasks.get)

    async def _transfer(self, source: HostDisk, target: HostDisk) -> None:
        """Make the target fetch the source's data, or relay it if the source offers no URL.

        A fetch that is already running, for example from an earlier leader, is not restarted.
        Returns when the data has been relayed, or the export's operation has ended.
        """
        await self._open(target)
        if not await self._request_fetch(target):
            address = self._source_address(source, target)
            size = await self._open(source, target=target)
            # The size is known only now.
            await self._open(target, size)
            if source.url:
                await self._request_fetch(target, source.url, address)
            elif address:
                raise TransferBroken("the source host does not listen on the migration network")
            else:
                async for offset, data in source.read_chunks(size, CHUNK_BYTES_MAX):
                    await target.write(offset, data)
                await source.end(is_complete=True)
                await target.end(is_complete=True)
                return
        while source.task in self._writer.pool.operations:
            await self._changes.wait(source.task, POLL_INTERVAL_S)
        # The source host retains the end of the data until it learns that its result is logged.
        with suppress(TransferBroken):
            await source.end(is_complete=True)

    def _source_address(self, source: HostDisk, target: HostDisk) -> str:
        """Return the source host's address on the migration network, or "" if none applies.

        Raises:
            TransferBroken: an operation has ended, or a host has lost the network meanwhile.
        """
        pool = self._writer.pool
        operations = pool.in_flight(StorageOperationRecord)
        if source.task not in operations or target.task not in operations:
            raise TransferBroken("the transfer has ended")
        try:
            hosts = operations[source.task].host, operations[target.task].host
            move = _move_of(pool, target.task)
            route = migration_route(pool, *hosts, move.network if move else "")
        except XenApiError as error:
            raise TransferBroken(str(error)) from error
        return route.source if route else ""

    async def _open(
        self, disk: HostDisk, length: int = 0, *, target: HostDisk | None = None
    ) -> int:
        """Wait until the host has opened the disk for the transfer, and return its size in bytes.

        Args:
            length: for an import, the number of bytes that will be sent.
            target: for an export, the import that is kept open, and then fetches `disk.url`.

        Raises:
            TimeoutError: the disk's operation or this master's term ended first.
        """
        async with while_running(disk.task, self._writer, self._changes):
            return await disk.open(
                length, is_direct=bool(target), others=[target] if target else []
            )

    async def _request_fetch(self, target: HostDisk, url: str = "", address: str = "") -> bool:
        """Ask the target to fetch from `url`, and return whether it has started fetching.

        Without a URL, this only queries the state. `address` is as in `FetchTransfer`.
        """
        rate = bandwidth_limit(self._writer.pool, target.task)
        request = FetchTransfer(transfer=target.name, url=url, address=address, bytes_per_s=rate)
        response = await send_transfer_request(self._bus, target.topic, request)
        return not isinstance(response, TransferPending)
