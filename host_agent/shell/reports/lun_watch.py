"""Monitors the paths to the host's shared LUNs, and restores missing ones.

The paths are part of the inventory, so a change only has to request a new inventory. Observing and
restoring are separate loops, because a login can wait for a silent portal.
"""

from collections.abc import Callable
from typing import Final

import anyio
import structlog
from msgspec.structs import replace

from host_agent.shell.ports.luns import Luns
from shared.protocol.messages import HostInventory
from shared.storage.luns import LunPath
from shared.xenapi.errors import XenApiError

POLL_INTERVAL_S: Final = 5.0
RESTORE_INTERVAL_S: Final = 30.0

log = structlog.get_logger(__name__)


class LunWatch:
    """Tracks the paths of all connected LUNs, and calls `on_change` when they change."""

    def __init__(self, luns: Luns, on_change: Callable[[], None]) -> None:
        self._luns, self._on_change = luns, on_change
        self._paths: dict[str, tuple[LunPath, ...]] = {}
        self.loops = (self.observe_periodically, self.restore_periodically)

    def add_to(self, inventory: HostInventory) -> HostInventory:
        """Return the inventory with the initiator name, the SAN capabilities and the paths.

        A connected LUN whose paths have not been observed yet is omitted, so that the pool keeps
        those that the previous agent has reported.
        """
        connected = (storage.sr_uuid for storage in self._luns.connected())
        return replace(
            inventory,
            capabilities=(*inventory.capabilities, *self._luns.capabilities()),
            iscsi_iqn=self._luns.initiator_name(),
            lun_paths={x: self._paths[x] for x in connected if x in self._paths},
        )

    def has_lost_all_paths(self, sr_uuid: str) -> bool:
        """Return whether the SR is on a LUN whose known paths are all down."""
        paths = self._paths.get(sr_uuid, ())
        return bool(paths) and not any(path.is_up for path in paths)

    async def observe_periodically(self) -> None:
        """Call `observe` every POLL_INTERVAL_S, until cancelled."""
        while True:
            await self.observe()
            await anyio.sleep(POLL_INTERVAL_S)

    async def restore_periodically(self) -> None:
        """Call `restore` every RESTORE_INTERVAL_S, until cancelled."""
        while True:
            await anyio.sleep(RESTORE_INTERVAL_S)
            await self.restore()

    async def observe(self) -> None:
        """Read the paths of all LUNs. A LUN whose paths are unreadable keeps its last state."""
        paths = {}
        for storage in self._luns.connected():
            try:
                paths[storage.sr_uuid] = await self._luns.paths(storage)
            except XenApiError as error:
                log.warning("lun.paths_unreadable", sr=storage.sr_uuid, why=str(error))
                if storage.sr_uuid in self._paths:
                    paths[storage.sr_uuid] = self._paths[storage.sr_uuid]
        if paths != self._paths:
            self._paths = paths
            self._on_change()

    async def restore(self) -> None:
        """Try to restore the paths of each LUN that has lost one."""
        for storage in self._luns.connected():
            paths = self._paths.get(storage.sr_uuid, ())
            if not paths or not all(path.is_up for path in paths):
                try:
                    await self._luns.restore_paths(storage)
                except (XenApiError, OSError) as error:
                    log.warning("lun.paths_not_restored", sr=storage.sr_uuid, why=str(error))
