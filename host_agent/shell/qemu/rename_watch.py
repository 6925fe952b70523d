"""Handles the replacement of a file at once, without letting its writer overload the agent.

Problem: polling notices a change late. A guest, however, decides how often its files change.

Mechanism: inotify reports the first rename into a directory. The watch is renewed only when the
handler runs, and a token bucket for each directory limits those runs.

Safety: the watch is renewed before the handler reads, so a change during a run causes another run.
The writer never waits for the agent. A watch can be missing, as at the kernel's limit, so the owner
must also poll.
"""

import asyncio
import ctypes
import os
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import anyio
import structlog

from host_agent.shell.ports.notifier import Notifier
from shared.process.cache import store_newest
from shared.protocol.guest_limits import RateLimit

_IN_MOVED_TO: Final = 0x80
_IN_DONT_FOLLOW: Final = 0x0200_0000
_IN_ONESHOT: Final = 0x8000_0000
_MASK: Final = ctypes.c_uint32(_IN_MOVED_TO | _IN_DONT_FOLLOW | _IN_ONESHOT)
# The watch, and the length of the name that follows.
_EVENT: Final = struct.Struct("i8xI")
_READ_BYTES_MAX: Final = 1 << 16
_BUCKETS_MAX: Final = 10_000
_libc: Final = ctypes.CDLL(None, use_errno=True)

log = structlog.get_logger(__name__)


class RenameWatch:
    """Calls `handle(key)` after a file has been renamed into `directory_of(key)`.

    The calls for one key never overlap, and do not delay those for other keys. The directories must
    be local, because the event loop looks them up.
    """

    def __init__(
        self,
        directory_of: Callable[[str], Path],
        handle: Callable[[str], Awaitable[None]],
        limit: RateLimit,
    ) -> None:
        self._directory_of, self._handle, self._limit = directory_of, handle, limit
        self._descriptor = -1
        self._keys_by_watch: dict[int, str] = {}
        self._full_at: dict[str, float] = {}
        self._due: set[str] = set()
        self._running: set[str] = set()
        self._changed = Notifier()

    async def run(self) -> None:
        """Call the handler for renames and requests, until cancelled. Call this only once."""
        loop = asyncio.get_running_loop()
        self._descriptor = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._descriptor < 0:
            log.warning("inotify.unavailable", why=os.strerror(ctypes.get_errno()))
        else:
            loop.add_reader(self._descriptor, self._read_events)
        try:
            async with anyio.create_task_group() as tasks:
                while True:
                    for key in self._due - self._running:
                        self._running.add(key)
                        tasks.start_soon(self._run_handler, key)
                    await self._changed.wait()
        finally:
            descriptor, self._descriptor = self._descriptor, -1
            if descriptor >= 0:
                loop.remove_reader(descriptor)
                os.close(descriptor)

    def add(self, key: str) -> None:
        """Watch the key's directory, if it exists and inotify is available."""
        if self._descriptor >= 0 and key not in self._keys_by_watch.values():
            directory = bytes(self._directory_of(key))
            if (watch := _libc.inotify_add_watch(self._descriptor, directory, _MASK)) >= 0:
                self._keys_by_watch[watch] = key

    def request(self, key: str) -> None:
        """Call the handler without a rename, unless it is running already."""
        if key not in self._running:
            self._due.add(key)
            self._changed.notify()

    async def _run_handler(self, key: str) -> None:
        full_at = self._full_at.get(key, 0.0)
        await anyio.sleep_until(self._limit.permitted_at(full_at))
        full_at = self._limit.charge(full_at, anyio.current_time())
        store_newest(self._full_at, key, full_at, size_max=_BUCKETS_MAX)
        self._due.discard(key)
        self.add(key)
        await self._handle(key)
        self._running.discard(key)
        self._changed.notify()

    def _read_events(self) -> None:
        """Note the watches that have ended, by a rename or by the deletion of their directory."""
        events, offset = os.read(self._descriptor, _READ_BYTES_MAX), 0
        while offset < len(events):
            watch, name_length = _EVENT.unpack_from(events, offset)
            offset += _EVENT.size + name_length
            if (key := self._keys_by_watch.pop(watch, None)) is not None:
                self._due.add(key)
        self._changed.notify()
