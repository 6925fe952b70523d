"""An in-memory command journal, which survives its agent but loses unflushed changes."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import anyio

from host_agent.core.control.journal_state import (
    JOURNAL_CHANGE,
    AgentStarted,
    JournalChange,
    JournalState,
    ValueStored,
)
from host_agent.shell.ports.journal import FULL_DISK_RETRY_DELAY_S
from shared.protocol.codec import decode, encode
from vmpool.simulator.memory.full_disk import DISK_FULL_MESSAGE, JournalFull
from vmpool.simulator.memory.stall import StorageStall


class MemoryJournalDisk:
    """The flushed journal changes on one host's disk, encoded so that no objects are shared.

    Attributes:
        flush_s: The duration of a flush that starts now.
        current_flush_s: The duration of the flush that is in progress, or 0.
        full_faults: The number of active faults that make the disk full.
        stall: Blocks all flushes.
        synced_values: The named values at the last sync, which a power failure cannot lose.
    """

    def __init__(self, name: str, *, flush_s: float = 0.0, commands_max: int = 1_000) -> None:
        self.name = name
        self.flush_s = flush_s
        self.current_flush_s = 0.0
        self.commands_max = commands_max
        self.changes: list[bytes] = []
        self.full_faults = 0
        self.stall = StorageStall()
        # Only the latest change of each named value, to save memory in large pools.
        self.named_values: dict[str, bytes] = {}
        self.synced_values: dict[str, bytes] = {}
        self.on_flushed: Callable[[], None] = lambda: None

    def reset(self) -> None:
        """Discard the journal, and start an empty one under a new name."""
        self.name += "+"
        self.changes, self.named_values, self.synced_values = [], {}, {}


async def open_memory_journal(disk: MemoryJournalDisk) -> MemoryJournal:
    """Open the journal on the disk and record this start of the agent."""
    state = JournalState(commands_max=disk.commands_max)
    for data in (*disk.changes, *disk.named_values.values()):
        state.apply(decode(data, JOURNAL_CHANGE))
    journal = MemoryJournal(disk, state)
    journal.write_behind(AgentStarted(journal=state.journal or disk.name, epoch=state.epoch + 1))
    await journal.flush()
    return journal


class MemoryJournal:
    """An in-memory `host_agent.shell.ports.journal.Journal`.

    Unflushed changes are lost unless `close` is called.
    """

    def __init__(self, disk: MemoryJournalDisk, state: JournalState) -> None:
        self._disk = disk
        self._state = state
        self._waiting: list[tuple[str, bytes]] = []
        self._written = 0
        self._flushed = 0
        self._flushing = asyncio.Lock()
        self._durable_sequence = state.last_sequence

    @property
    def state(self) -> JournalState:
        return self._state

    @property
    def durable_sequence(self) -> int:
        return self._durable_sequence

    async def write(self, *changes: JournalChange) -> None:
        self.write_behind(*changes)
        while True:
            with suppress(JournalFull):
                return await self.flush()
            await anyio.sleep(FULL_DISK_RETRY_DELAY_S)

    async def flush(self) -> None:
        """Make all changes durable, or raise JournalFull."""
        ticket = self._written
        async with self._flushing:
            if self._flushed < ticket:
                await self._flush()

    async def _flush(self) -> None:
        await self._disk.stall.wait()
        batch, written, sequence = list(self._waiting), self._written, self._state.last_sequence
        self._disk.current_flush_s = self._disk.flush_s
        try:
            # Overlapping faults add and subtract floats, so rounding can leave a negative duration.
            await anyio.sleep(max(0.0, self._disk.current_flush_s))
        finally:
            self._disk.current_flush_s = 0.0
        if self._disk.full_faults:
            raise JournalFull(DISK_FULL_MESSAGE)
        self._disk.changes += [data for name, data in batch if not name]
        self._disk.named_values.update((name, data) for name, data in batch if name)
        self._disk.on_flushed()
        del self._waiting[: len(batch)]
        self._flushed, self._durable_sequence = written, sequence

    def write_behind(self, *changes: JournalChange) -> None:
        for change in changes:
            self._state.apply(change)
            name = change.name if isinstance(change, ValueStored) else ""
            self._waiting.append((name, encode(change)))
        self._written += len(changes)

    async def sync(self) -> None:
        await self.write()
        self._disk.synced_values = dict(self._disk.named_values)

    async def close(self) -> None:
        with anyio.CancelScope(shield=True):
            await self.flush()
