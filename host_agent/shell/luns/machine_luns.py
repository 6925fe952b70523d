"""The `Luns` of a real machine, through open-iscsi, multipath-tools and sg3-utils.

The kernel's sessions and devices outlive the agent. A file for each connected SR tells the next
agent about them. The files are in /run, so a host connects after a reboot only if the leader says
so, and no CHAP password is stored on its disk.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from host_agent.shell.luns import iscsi, multipath
from host_agent.shell.luns.content import Content, detect_content, erase_content
from host_agent.shell.luns.devices import (
    Disk,
    MultipathDevice,
    disks_of,
    hba_adapters,
    is_in_use,
    list_disks,
    multipath_device,
    refresh_identities,
    scan_adapters,
)
from host_agent.shell.luns.iscsi import Credentials
from host_agent.shell.luns.programs import RUN_DIRECTORY, run_directory, write_attributes
from host_agent.shell.luns.reservations import LunReservations
from shared.process.files import write_atomically
from shared.protocol.requests.probes import PROBE_TIMEOUT_S
from shared.protocol.storage import StorageConfig
from shared.storage.luns import (
    ALL_TARGETS,
    CHAP_PASSWORD,
    LUNS_MAX,
    PORTALS_MAX,
    IscsiTarget,
    Lun,
    LunAddress,
    LunContent,
    LunError,
    LunFault,
    LunPath,
    LunsFound,
    ProbeLuns,
    Reservation,
    is_scsi_id,
    lun_address,
    lun_in_use_error,
)
from shared.storage.sr_types import HBA_CAPABILITY, ISCSI_CAPABILITY
from shared.xenapi.errors import SrBackendFailure, XenApiError

# The Debian package of each program that all shared LUNs need, and that iSCSI needs.
PACKAGES: Final = {
    "lvm": "lvm2",
    "dmsetup": "dmsetup",
    "multipathd": "multipath-tools",
    "sg_persist": "sg3-utils",
    "udevadm": "udev",
}
ISCSI_PACKAGES: Final = {"iscsiadm": "open-iscsi"}
# The rest of the master's timeout is for closing the probe's sessions.
_PROBE_WORK_TIMEOUT_S: Final = PROBE_TIMEOUT_S - 10.0
_CONCURRENT_INSPECTIONS_MAX: Final = 4

log = structlog.get_logger(__name__)


class _Connection(Struct, frozen=True, kw_only=True):
    """A connected SR.

    Attributes:
        storage: The SR, without the password.
        targets: The iSCSI targets and portals at which the host should have a session.
        silent_portals: The configured portals that have not responded to the last discovery.
    """

    storage: StorageConfig
    address: LunAddress
    password: str = ""
    targets: tuple[IscsiTarget, ...] = ()
    silent_portals: tuple[str, ...] = ()


class MachineLuns:
    """The `Luns` implementation of a real host."""

    def __init__(self) -> None:
        self._connections = _load_connections()
        self._reservations: dict[str, LunReservations] = {}
        # By SR, the names of an HBA's paths. The kernel removes a path some time after its failure.
        self._known_paths: dict[str, set[str]] = {}
        # Serializes logins and logouts. Reservations and connected LUNs never wait for it.
        self._session_lock = asyncio.Lock()

    def capabilities(self) -> tuple[str, ...]:
        """Return the host capabilities of the SR types whose programs are installed."""
        if not all(shutil.which(program) for program in PACKAGES):
            return ()
        return (
            HBA_CAPABILITY,
            *([ISCSI_CAPABILITY] if all(map(shutil.which, ISCSI_PACKAGES)) else []),
        )

    def initiator_name(self) -> str:
        """Return the machine's iSCSI initiator name, or "" if it has none."""
        return iscsi.initiator_name()

    def connected(self) -> tuple[StorageConfig, ...]:
        """Return the SRs that are connected."""
        return tuple(connection.storage for connection in self._connections.values())

    async def probe(self, request: ProbeLuns) -> LunsFound:
        """List targets or LUNs, and leave no new session."""
        address = request.address
        credentials = Credentials(address.chap_user, request.chap_password)
        deadline = asyncio.get_running_loop().time() + _PROBE_WORK_TIMEOUT_S
        try:
            if address.portals and not address.targets:
                return LunsFound(targets=(await iscsi.discover(address.portals, credentials))[0])
            async with self._changing_sessions(deadline), asyncio.timeout_at(deadline):
                return await self._list_luns(address, credentials)
        except XenApiError as error:
            return LunsFound(error=tuple(error.description))
        except OSError as error:
            reason = str(error) or "the storage has not responded in time"
            return LunsFound(error=tuple(SrBackendFailure("", "", reason).description))

    async def connect(self, storage: StorageConfig) -> str:
        """Connect to the SR's LUN, and return its multipath device."""
        wanted = self._connection_for(storage)
        device = multipath_device(wanted.address.scsi_id)
        if device and self._connections.get(storage.sr_uuid) == wanted:
            return device.device
        async with self._changing_sessions():
            return (await self._connect(wanted)).device

    async def disconnect(self, storage: StorageConfig) -> None:
        """Remove the multipath device, and close the sessions that no other LUN needs."""
        scsi_id = lun_address(storage.device_config).scsi_id
        async with self._changing_sessions():
            others = (x for uuid, x in self._connections.items() if uuid != storage.sr_uuid)
            if all(connection.address.scsi_id != scsi_id for connection in others):
                if storage.sr_uuid in self._connections and await is_in_use(disks_of(scsi_id)):
                    reason = f"The LUN {scsi_id} still has active volumes on this host"
                    raise LunError(LunFault.IN_USE, reason)
                await multipath.remove_device(scsi_id)
                self._reservations.pop(scsi_id, LunReservations(scsi_id)).forget_unconfirmed()
            _file_of(storage).unlink(missing_ok=True)
            self._connections.pop(storage.sr_uuid, None)
            self._known_paths.pop(storage.sr_uuid, None)

    async def inspect(self, storage: StorageConfig) -> Lun:
        """Return the size, content and reservation of a connected LUN."""
        scsi_id = self._connection_of(storage).address.scsi_id
        if not (disks := [disk for disk in disks_of(scsi_id) if disk.is_running]):
            raise SrBackendFailure("", "", f"this host has no working path to the LUN {scsi_id}")
        return await _describe(disks, await self.reservation(storage))

    async def erase(self, storage: StorageConfig) -> None:
        """Overwrite the start and the end of a connected LUN."""
        device = self._device_of(storage)
        await erase_content(device.device, device.size)

    async def rescan(self, storage: StorageConfig) -> int:
        """Grow the multipath device to the LUN's size, once all its paths report that size."""
        device = self._device_of(storage)
        disks = [disk for disk in list_disks() if disk.name in device.disk_names]
        await write_attributes((disk.attribute("rescan") for disk in disks if disk.is_running), "1")
        if min((disk.size for disk in disks), default=0) > device.size:
            await multipath.resize(device)
        return device.size

    async def paths(self, storage: StorageConfig) -> tuple[LunPath, ...]:
        """Return the LUN's paths, including the expected ones that do not exist."""
        connection = self._connection_of(storage)
        scsi_id = connection.address.scsi_id
        device = multipath_device(scsi_id)
        active = await multipath.active_paths(device) if device else set()
        sessions = {session.name: session for session in iscsi.list_sessions()}
        found = []
        for disk in disks_of(scsi_id):
            session = sessions.get(disk.session)
            name = (
                session.target.portal if session else disk.properties.get("ID_PATH", disk.address)
            )
            found.append(LunPath(name=name, is_up=disk.is_running and disk.number in active))
        expected = self._known_paths.setdefault(storage.sr_uuid, set())
        if connection.address.portals:
            usable = {session.target for session in sessions.values() if found}
            missing = set(connection.targets) - usable
            expected = {*connection.silent_portals, *(target.portal for target in missing)}
        else:
            expected.update(path.name for path in found)
        found += [LunPath(name=x, is_up=False) for x in expected - {path.name for path in found}]
        return tuple(sorted(found, key=lambda path: path.name))

    async def restore_paths(self, storage: StorageConfig) -> None:
        """Log in to the portals that have no session, and search for the LUN on all paths."""
        async with self._session_lock:
            connection = await _find_disks(self._connection_of(storage))
            self._store(connection)
            scsi_id = connection.address.scsi_id
            if not disks_of(scsi_id):  # The LUN may be back at a number that another one has had.
                address = replace(connection.address, scsi_id="")
                await refresh_identities(_visible_disks(address, connection.targets))
            if disks_of(scsi_id) and multipath_device(scsi_id) is None:
                await multipath.create_device(scsi_id)

    async def reservation(self, storage: StorageConfig) -> Reservation:
        """Read the keys and the reservation from the LUN."""
        return await self._reservations_of(storage).read()

    async def register(self, storage: StorageConfig, key: int) -> None:
        """Register `key` on all working paths, and reserve the LUN."""
        await self._reservations_of(storage).register(key)

    async def register_paths(self, storage: StorageConfig, key: int) -> bool:
        """Register new paths if `key` is still on the LUN, and return whether it is."""
        return await self._reservations_of(storage).register_paths(key)

    async def unregister(self, storage: StorageConfig, key: int) -> None:
        """Remove this host's key from the LUN."""
        await self._reservations_of(storage).unregister(key)

    async def preempt(self, storage: StorageConfig, own: int, victim: int) -> None:
        """Remove the key `victim`, and abort its host's commands."""
        await self._reservations_of(storage).preempt(own, victim)

    @asynccontextmanager
    async def _changing_sessions(self, deadline: float | None = None) -> AsyncIterator[None]:
        """Hold the session lock, and close the unused sessions after the block.

        Raises:
            TimeoutError: The lock is still taken at `deadline`, a time on the event loop's clock.
        """
        async with asyncio.timeout_at(deadline):
            await self._session_lock.acquire()
        try:
            yield
        finally:
            try:
                await self._close_unused_sessions()
            finally:
                self._session_lock.release()

    async def _connect(self, wanted: _Connection) -> MultipathDevice:
        scsi_id = wanted.address.scsi_id
        if wanted.address.chap_user and not wanted.password:
            reason = "The pool has no CHAP password for this SR; run `vmpool sr set-password`"
            raise LunError(LunFault.LOGIN, reason)
        connection = await _find_disks(wanted)
        await refresh_identities(disks_of(scsi_id))
        if not (disks := disks_of(scsi_id)):
            raise _unknown_lun(wanted.address)
        # The machine's own multipath device, which may hold its root, must not get an SR's settings.
        is_own = wanted.storage.sr_uuid in self._connections or multipath.is_configured(scsi_id)
        if not (is_own and multipath_device(scsi_id)) and await is_in_use(disks):
            content = await detect_content(disks[0].device, disks[0].size)
            raise lun_in_use_error(scsi_id, content.description)
        try:
            device = await multipath.create_device(scsi_id)
        except LunError:
            if wanted.storage.sr_uuid not in self._connections:
                await multipath.remove_device(scsi_id)
            raise
        self._store(connection)
        return device

    async def _list_luns(self, address: LunAddress, credentials: Credentials) -> LunsFound:
        storage = StorageConfig(sr_uuid="", type="")
        wanted = _Connection(storage=storage, address=address, password=credentials.password)
        targets = (await _find_disks(wanted)).targets
        await refresh_identities(_visible_disks(address, targets))
        groups: dict[str, list[Disk]] = {}
        for disk in _visible_disks(address, targets):
            groups.setdefault(disk.scsi_id, []).append(disk)
        if address.scsi_id and not groups:
            raise _unknown_lun(address)
        slots = asyncio.Semaphore(_CONCURRENT_INSPECTIONS_MAX)

        async def describe(disks: list[Disk]) -> Lun:
            async with slots:
                with suppress(SrBackendFailure):
                    return await _describe(disks, await LunReservations(disks[0].scsi_id).read())
                return await _describe(disks, None)

        luns = await asyncio.gather(*map(describe, list(groups.values())[:LUNS_MAX]))
        return LunsFound(targets=targets, luns=tuple(sorted(luns, key=lambda lun: lun.number)))

    async def _close_unused_sessions(self) -> None:
        """Close vmpool's sessions, except those of connected SRs and those with a LUN in use."""
        needed = {target for each in self._connections.values() for target in each.targets}
        connected = {each.address.scsi_id for each in self._connections.values()}
        unused = []
        for session in iscsi.list_sessions():
            if not session.is_own or session.target in needed:
                continue
            disks = [disk for disk in list_disks() if disk.session == session.name]
            if connected.isdisjoint(disk.scsi_id for disk in disks) and not await is_in_use(disks):
                unused.append(session)
        names = {session.name for session in unused}
        for scsi_id in {disk.scsi_id for disk in list_disks() if disk.session in names}:
            # The machine's multipath settings may create a device for every LUN.
            if all(disk.session in names for disk in disks_of(scsi_id)):
                await multipath.flush(scsi_id)
        await iscsi.log_out(unused)

    def _connection_for(self, storage: StorageConfig) -> _Connection:
        """Return the stored connection, if any, updated with the settings in `storage`."""
        config = dict(storage.device_config)
        address, password = lun_address(config), config.pop(CHAP_PASSWORD, "")
        known = self._connections.get(storage.sr_uuid)
        # Domains carry a copy of the settings that may be outdated, and that lacks the credentials.
        if known and not password and known.address.scsi_id == address.scsi_id:
            return known
        if known and (known.address, known.password) == (address, password):
            return known
        storage = replace(storage, device_config=config)
        return _Connection(storage=storage, address=address, password=password)

    def _connection_of(self, storage: StorageConfig) -> _Connection:
        if storage.sr_uuid not in self._connections:
            raise SrBackendFailure("", "", f"the LUN of the SR {storage.sr_uuid} is not connected")
        return self._connections[storage.sr_uuid]

    def _device_of(self, storage: StorageConfig) -> MultipathDevice:
        scsi_id = self._connection_of(storage).address.scsi_id
        if (device := multipath_device(scsi_id)) is None:
            raise LunError(LunFault.MULTIPATH, f"The LUN {scsi_id} has no multipath device")
        return device

    def _reservations_of(self, storage: StorageConfig) -> LunReservations:
        scsi_id = self._connection_of(storage).address.scsi_id
        return self._reservations.setdefault(scsi_id, LunReservations(scsi_id))

    def _store(self, connection: _Connection) -> None:
        run_directory()
        write_atomically(_file_of(connection.storage), msgspec.json.encode(connection), mode=0o600)
        self._connections[connection.storage.sr_uuid] = connection


async def _find_disks(connection: _Connection) -> _Connection:
    """Log in, scan for LUNs, and return the connection with the targets that were discovered."""
    await multipath.prevent_activation()
    address = connection.address
    if not address.portals:
        await scan_adapters(hba_adapters() - {x.adapter for x in iscsi.list_sessions() if x.is_own})
        return connection
    credentials = Credentials(address.chap_user, connection.password)
    try:
        advertised, silent = await iscsi.discover(address.portals, credentials)
    except LunError:
        if not connection.targets:
            raise
        advertised, silent = (), address.portals
    # The targets of a silent portal are still expected.
    targets = _select_targets(address, (*advertised, *(connection.targets if silent else ())))
    await iscsi.log_in(targets, credentials)
    sessions = iscsi.list_sessions()
    await scan_adapters({x.adapter for x in sessions if x.is_logged_in and x.target in targets})
    return replace(connection, targets=targets, silent_portals=silent)


def _select_targets(
    address: LunAddress, advertised: tuple[IscsiTarget, ...]
) -> tuple[IscsiTarget, ...]:
    """Return the advertised targets that `address` asks for.

    Raises:
        LunError: There is no such target.
    """
    targets = tuple(
        target
        for target in dict.fromkeys(advertised)
        if (ALL_TARGETS in address.targets or target.iqn in address.targets)
        and (not address.login_portals or target.portal in address.login_portals)
    )
    if not targets:
        reason = (
            f"The iSCSI portal {', '.join(address.portals)} does not offer the target "
            f"{', '.join(address.targets)}; check its name, and that it admits the initiator "
            f"{iscsi.initiator_name()}"
        )
        raise LunError(LunFault.UNKNOWN_TARGET, reason)
    return targets[:PORTALS_MAX]


def _visible_disks(address: LunAddress, targets: tuple[IscsiTarget, ...]) -> list[Disk]:
    """Return the working disks of the targets or, without any target, those of the HBAs."""
    sessions = iscsi.list_sessions()
    if targets:
        names = {session.name for session in sessions if session.target in targets}
        disks = [disk for disk in list_disks() if disk.session in names]
    else:
        names = {session.name for session in sessions if session.is_own}
        disks = [disk for disk in list_disks() if disk.session not in names and not disk.is_local]
    return [
        disk
        for disk in disks
        if disk.is_running and is_scsi_id(disk.scsi_id) and address.scsi_id in {"", disk.scsi_id}
    ]


async def _describe(disks: list[Disk], reservation: Reservation | None) -> Lun:
    """Return the LUN with these paths. Without a `reservation`, the LUN counts as unreadable."""
    content = Content(LunContent.UNREADABLE)
    for disk in disks if reservation else ():
        # A path to a standby controller answers inquiries, but no reads.
        if content.kind is LunContent.UNREADABLE:
            content = await detect_content(disk.device, disk.size)
    properties = disks[0].properties
    return Lun(
        scsi_id=disks[0].scsi_id,
        size=max(disk.size for disk in disks),
        number=int(disks[0].address.rpartition(":")[2]),
        vendor=properties.get("ID_VENDOR", ""),
        model=properties.get("ID_MODEL", ""),
        serial=properties.get("ID_SCSI_SERIAL") or properties.get("ID_SERIAL_SHORT", ""),
        path_count=len(disks),
        content=content.kind,
        description=content.description,
        sr_uuid=content.sr_uuid,
        is_in_use=await is_in_use(disks),
        reservation=reservation or Reservation(is_supported=False),
    )


def _unknown_lun(address: LunAddress) -> LunError:
    reason = (
        f"The host sees no LUN with the SCSI id {address.scsi_id}; check the id, and that the array "
        "maps the LUN to this host"
    )
    return LunError(LunFault.UNKNOWN_LUN, reason)


def _file_of(storage: StorageConfig) -> Path:
    return RUN_DIRECTORY / f"{storage.sr_uuid}.json"


def _load_connections() -> dict[str, _Connection]:
    """Return the connections of earlier agents. The leader attaches an unreadable one again."""
    connections = {}
    with suppress(PermissionError):
        for file in sorted(RUN_DIRECTORY.glob("*.json")):
            try:
                connections[file.stem] = msgspec.json.decode(file.read_bytes(), type=_Connection)
            except msgspec.DecodeError as error:
                log.warning("lun.state_unreadable", file=str(file), why=str(error))
    return connections
