"""The `Luns` port of a simulated host."""

import asyncio
from typing import Final

from host_agent.shell.ports.luns import KeyNotRegistered
from shared.protocol.storage import StorageConfig
from shared.storage.luns import (
    SCSI_ID,
    SHARED_GROUP_PREFIX,
    IscsiTarget,
    Lun,
    LunContent,
    LunError,
    LunFault,
    LunPath,
    LunsFound,
    ProbeLuns,
    Reservation,
)
from shared.storage.sr_types import HBA_CAPABILITY, ISCSI_CAPABILITY
from shared.xenapi.errors import SrBackendFailure
from vmpool.simulator.memory.san import PORTALS, TARGET_NAME, Initiator, MemoryLun

COMMAND_DELAY_S: Final = 0.01
PREEMPT_DELAY_S: Final = 0.3
# The time after which a command fails if no path responds.
COMMAND_TIMEOUT_S: Final = 10.0


class MemoryLuns:
    """The LUNs of one host. The array accepts any portal, target name and password."""

    def __init__(self, host: Initiator) -> None:
        self._host = host

    def capabilities(self) -> tuple[str, ...]:
        """Return the capabilities of both SAN types, unless the simulation has no LUN."""
        return (ISCSI_CAPABILITY, HBA_CAPABILITY) if self._host.san.luns else ()

    def initiator_name(self) -> str:
        """Return the host's initiator name, or "" if the simulation has no LUN."""
        return self._host.iqn if self._host.san.luns else ""

    async def probe(self, request: ProbeLuns) -> LunsFound:
        """List the array's target, and its LUNs unless the request only asks for targets."""
        address, luns = request.address, self._host.san.luns
        try:
            await self._log_in(address.scsi_id)
        except LunError as error:
            return LunsFound(error=(error.fault.value, "", error.reason, ""))
        if address.portals and not address.targets:
            return LunsFound(targets=tuple(IscsiTarget(iqn=TARGET_NAME, portal=x) for x in PORTALS))
        wanted = [lun for lun in luns.values() if address.scsi_id in {"", lun.scsi_id}]
        return LunsFound(luns=tuple(map(self._describe, wanted)))

    async def connect(self, storage: StorageConfig) -> str:
        """Connect to the SR's LUN unless it is connected, and return its device."""
        scsi_id = storage.device_config[SCSI_ID]
        if scsi_id not in self._host.sessions:
            await self._log_in(scsi_id)
        self._host.sessions[scsi_id] = storage
        return self._host.san.luns[scsi_id].device

    def connected(self) -> tuple[StorageConfig, ...]:
        """Return the SRs that have been connected since the last boot."""
        return tuple(self._host.sessions.values())

    async def disconnect(self, storage: StorageConfig) -> None:
        """Close the LUN's session, or fail if one of its volumes is active."""
        scsi_id = storage.device_config[SCSI_ID]
        await asyncio.sleep(COMMAND_DELAY_S)
        if any(mapping.lun.scsi_id == scsi_id for mapping in self._host.mappings.values()):
            raise LunError(LunFault.LOGOUT, f"The LUN {scsi_id} is in use")
        self._host.sessions.pop(scsi_id, None)

    async def inspect(self, storage: StorageConfig) -> Lun:
        """Return the size, content and reservation of the LUN."""
        return self._describe(await self._send_command(storage))

    async def erase(self, storage: StorageConfig) -> None:
        """Remove the LUN's volume group, with its images."""
        lun = await self._send_command(storage)
        if not lun.accepts(self._host.name):
            raise KeyNotRegistered(lun.scsi_id)
        if lun.group is not None:
            disks, prefix = self._host.san.disks, f"/dev/{lun.group.name}|"
            for key in [key for key in disks if key.startswith(prefix)]:
                del disks[key]
        lun.group = None

    async def rescan(self, storage: StorageConfig) -> int:
        """Return the LUN's size."""
        return (await self._send_command(storage)).size

    async def paths(self, storage: StorageConfig) -> tuple[LunPath, ...]:
        """Return the states of the host's paths, which are the same for all LUNs."""
        del storage
        return tuple(LunPath(name=x, is_up=x not in self._host.failed_paths) for x in PORTALS)

    async def restore_paths(self, storage: StorageConfig) -> None:
        """Do nothing, because a simulated path returns when its fault ends."""

    async def reservation(self, storage: StorageConfig) -> Reservation:
        """Read the keys and the reservation."""
        return _reservation_of(await self._send_command(storage))

    async def register(self, storage: StorageConfig, key: int) -> None:
        """Register `key` in place of the host's previous key, and reserve the LUN."""
        self._register(await self._send_reservation_command(storage), key)

    async def register_paths(self, storage: StorageConfig, key: int) -> bool:
        """Register `key` and reserve the LUN if the key is on it. Return whether it is."""
        lun = await self._send_reservation_command(storage)
        if key not in lun.keys.values():
            return False
        self._register(lun, key)
        return True

    async def unregister(self, storage: StorageConfig, key: int) -> None:
        """Remove the host's own key."""
        (await self._send_reservation_command(storage)).remove_key(key)

    async def preempt(self, storage: StorageConfig, own: int, victim: int) -> None:
        """Remove the key `victim`, or raise KeyNotRegistered if `own` is not this host's key."""
        await asyncio.sleep(PREEMPT_DELAY_S)
        lun = await self._send_reservation_command(storage)
        if lun.keys.get(self._host.name) != own:
            raise KeyNotRegistered(lun.scsi_id)
        for name in [name for name, key in lun.keys.items() if key == victim]:
            self._host.san.observer.on_preempt(self._host, lun, name)
        lun.is_reserved = True
        lun.remove_key(victim)

    def _register(self, lun: MemoryLun, key: int) -> None:
        is_new = self._host.name not in lun.keys
        lun.keys[self._host.name], lun.is_reserved = key, True
        if is_new:
            self._host.san.observer.on_register(self._host, lun)

    def _describe(self, lun: MemoryLun) -> Lun:
        return Lun(
            scsi_id=lun.scsi_id,
            size=lun.size,
            number=list(self._host.san.luns).index(lun.scsi_id),
            vendor="vmpool",
            model="Simulated LUN",
            path_count=len(PORTALS),
            content=LunContent.SR if lun.group else LunContent.EMPTY,
            description="an SR of vmpool" if lun.group else "",
            sr_uuid=lun.group.name.removeprefix(SHARED_GROUP_PREFIX) if lun.group else "",
            is_in_use=any(mapping.lun is lun for mapping in self._host.mappings.values()),
            reservation=_reservation_of(lun),
        )

    async def _log_in(self, scsi_id: str) -> None:
        if not await self._reaches_array():
            raise LunError(LunFault.UNREACHABLE, "No portal responds")
        if scsi_id and scsi_id not in self._host.san.luns:
            raise LunError(LunFault.UNKNOWN_LUN, f"The array has no LUN {scsi_id}")

    async def _send_reservation_command(self, storage: StorageConfig) -> MemoryLun:
        lun = await self._send_command(storage)
        if not lun.has_reservations:
            raise SrBackendFailure("", "", f"the LUN {lun.scsi_id} has no persistent reservations")
        return lun

    async def _send_command(self, storage: StorageConfig) -> MemoryLun:
        """Return the SR's LUN once a command has reached it. Commands to a path are not queued."""
        scsi_id = storage.device_config[SCSI_ID]
        if scsi_id not in self._host.sessions:
            raise SrBackendFailure("", "", f"the LUN {scsi_id} is not connected")
        if not await self._reaches_array():
            raise SrBackendFailure("", "", f"no path to the LUN {scsi_id} responds")
        return self._host.san.luns[scsi_id]

    async def _reaches_array(self) -> bool:
        await asyncio.sleep(COMMAND_DELAY_S)
        if self._host.has_path and not self._host.is_reachable:
            await asyncio.sleep(COMMAND_TIMEOUT_S)
        return self._host.is_reachable


def _reservation_of(lun: MemoryLun) -> Reservation:
    return Reservation(
        is_supported=lun.has_reservations,
        keys=tuple(sorted(set(lun.keys.values()))),
        is_held=lun.is_reserved,
    )
