"""Holds space claims for disks that another host fills in a live storage migration.

The destination runs no command while the data arrives, and cannot safely abort the migration,
because the source may be handing over the guest at that moment. It therefore reports a shortage to
the master, which cancels the migration at the source.

See docs/design/storage.md#free-space.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import anyio
import structlog

from host_agent.shell.ports.storage import Storage
from host_agent.shell.storage.bulk_writes import claim_for_copies
from shared.images.control import CommandControl
from shared.network.progress import STORAGE_BYTES_PER_S_MIN
from shared.protocol.storage import DiskSpec, SpaceExhausted
from shared.xenapi.errors import SrFull, XenApiError

_POLL_INTERVAL_S: Final = 0.05
# After a failed migration, another host of a shared SR may be the one that deletes the disks.
_POLLS_PER_EXISTENCE_CHECK: Final = 200
_MIGRATION_TIMEOUT_S: Final = 7 * 24 * 3600.0

log = structlog.get_logger(__name__)


class IncomingDisks:
    """The disks that are migrating to this host, by the task of their migration."""

    def __init__(self) -> None:
        self._specs: dict[str, tuple[DiskSpec, ...]] = {}
        self._start: Callable[[str], object] | None = None

    async def run(
        self, storage: Storage, report: Callable[[SpaceExhausted], Awaitable[object]]
    ) -> None:
        """Hold and monitor the space claims of the disks passed to `expect`, until cancelled.

        `report` is called when a migration's disks no longer fit.

        A migration's claims are released after such a report, after `finish` or `forget`, when one
        of its disks has disappeared, or after seven days. Large disks get more time.
        """
        try:
            async with anyio.create_task_group() as tasks:
                self._start = lambda task: tasks.start_soon(self._monitor, storage, report, task)
                await anyio.sleep_forever()
        finally:
            self._start = None

    def expect(self, task: str, specs: tuple[DiskSpec, ...]) -> None:
        """Start monitoring the new disks that the live migration `task` fills, if there are any.

        Only disks with `incoming_bytes` that are not full copies count. The call does nothing if
        `run` is not running, or if the task is already monitored.
        """
        incoming = tuple(x for x in specs if x.incoming_bytes and not x.is_full_copy)
        if incoming and self._start is not None and task not in self._specs:
            self._specs[task] = incoming
            self._start(task)

    def finish(self, task: str) -> None:
        """Release the claims of a migration whose disks have arrived."""
        self._specs.pop(task, None)

    def forget(self, location: str) -> None:
        """Release the claims of the failed migration to which a deleted disk belonged."""
        for task, specs in list(self._specs.items()):
            if any(spec.name == location for spec in specs):
                self.finish(task)

    async def _monitor(
        self, storage: Storage, report: Callable[[SpaceExhausted], Awaitable[object]], task: str
    ) -> None:
        specs = self._specs.get(task, ())
        try:
            async with claim_for_copies(
                storage, specs, CommandControl(lambda _: None, lambda: False)
            ) as control:
                copy_s = sum(spec.size for spec in specs) / STORAGE_BYTES_PER_S_MIN
                with anyio.move_on_after(max(_MIGRATION_TIMEOUT_S, copy_s)):
                    await self._wait(storage, task, control)
        except SrFull as shortage:
            needed, available = map(int, shortage.parameters)
            await report(SpaceExhausted(task=task, needed=needed, available=available))
        except (OSError, XenApiError) as error:
            log.warning("space.not_monitored", task=task, why=str(error))
        finally:
            self.finish(task)

    async def _wait(self, storage: Storage, task: str, control: CommandControl) -> None:
        """Poll until the migration `task` has finished, or one of its disks no longer exists.

        Raises:
            Cancelled: `control` was cancelled, because the space has run out.
        """
        polls = 0
        while specs := self._specs.get(task):
            control.check()
            polls += 1
            with suppress(OSError):
                if polls % _POLLS_PER_EXISTENCE_CHECK == 0 and not await storage.has_all(specs):
                    return
            await anyio.sleep(_POLL_INTERVAL_S)
