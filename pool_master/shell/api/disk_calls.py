"""Handlers for `VDI.list_changed_blocks`, `VDI.get_nbd_info` and VTPM contents.

These methods need a host to read disk images or TPM state. A host keeps exporting a snapshot over
NBD only as long as this master renews the export for the session that requested it.
"""

import base64
from contextlib import suppress
from typing import Any, Final

from pool_master.core.api.accounts.session import Session
from pool_master.core.devices.vtpm import VtpmGetContents, VtpmSetContents, vtpm_host_and_vm
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.storage.changed_blocks import VdiListChangedBlocks, plan_changed_blocks
from pool_master.core.storage.disk_configs import vtpm_read, vtpm_storage
from pool_master.core.storage.nbd import VdiGetNbdInfo, plan_snapshot_export
from pool_master.shell.hosts.queries import REQUEST_TIMEOUT_S, HostQueries
from pool_master.shell.sessions.sessions import Sessions
from shared.process.periodic_jobs import periodic
from shared.protocol.requests.nbd import (
    RENEWAL_INTERVAL_S,
    ExportByNbd,
    NbdExported,
    NbdRefused,
    NbdRenewed,
    NbdResponse,
    RenewNbd,
)
from shared.protocol.requests.transfer import (
    CBT_BLOCK_BYTES,
    ChangedBlocks,
    ReadChangedBlocks,
    TransferResponse,
)
from shared.protocol.vtpm import VtpmRequest, VtpmResponse, WriteVtpm
from shared.storage.drivers.ceph import diff_timeout_s
from shared.xenapi.errors import (
    CannotContactHost,
    InvalidValue,
    OperationNotAllowed,
    ReportedError,
    VdiIoError,
)
from shared.xenapi.refs import SessionRef
from shared.xenapi.wording import format_size

# The host has to read the tables of every image in the disk chains.
READ_TIMEOUT_S: Final = 60.0
# The bitmap is padded to a multiple of this many bytes. Clients read the bits for 2 MiB at a time,
# because every XenServer disk is a multiple of that size.
_BITMAP_ALIGNMENT_BYTES: Final = 4
# swtpm's state file is about 10 KiB. This limit still fits into one NATS message.
VTPM_BYTES_MAX: Final = 512 * 1024
# A host may have to create a VTPM's volume, and wait for the SR's metadata lock.
VTPM_VOLUME_TIMEOUT_S: Final = 180.0


async def list_changed_blocks(hosts: HostQueries, pool: Pool, request: VdiListChangedBlocks) -> str:
    """Fetch the bitmap of changed blocks from a host, and return it base64-encoded.

    Raises:
        CannotContactHost: the host does not respond.
        VdiIoError: the host cannot read the images, or returns an oversized bitmap.
        XenApiError: the disks cannot be compared.
    """
    host, export = plan_changed_blocks(pool, request)
    bitmap, size = bytearray(), 1
    while len(bitmap) < size:
        query = ReadChangedBlocks(export=export, offset=len(bitmap))
        response: TransferResponse = await hosts.query(
            host,
            query,
            TransferResponse,  # type: ignore[arg-type]
            READ_TIMEOUT_S + diff_timeout_s(export.size),
        )
        if not isinstance(response, ChangedBlocks) or not response.data:
            raise VdiIoError("the host cannot read the list of changed blocks")
        bitmap += response.data
        size = response.size
        if size > export.size // (8 * CBT_BLOCK_BYTES) + 8:
            raise VdiIoError("the host reports more changed blocks than the disk has")
    return base64.b64encode(bitmap + bytes(-len(bitmap) % _BITMAP_ALIGNMENT_BYTES)).decode()


async def handle_vtpm_call(
    hosts: HostQueries, pool: Pool, request: VtpmGetContents | VtpmSetContents
) -> str | None:
    """Return a VTPM's state, base64-encoded, or replace the state and return None.

    Raises:
        CannotContactHost: the host does not respond.
        InvalidValue: the new state is not base64, or exceeds VTPM_BYTES_MAX.
        OperationNotAllowed: the host cannot read or write the state.
        XenApiError: no host has access to the state, or the VM may be running.
    """
    host, vm = vtpm_host_and_vm(pool, request)
    storage = vtpm_storage(pool, vm, host.ref)
    if isinstance(request, VtpmSetContents):
        contents = _decode_vtpm_state(request.contents)
        write = WriteVtpm(
            vm_uuid=vm.uuid, contents=contents, storage=storage, incarnation=vm.last_incarnation
        )
        await send_vtpm_request(hosts, host, write)
        return None
    read = vtpm_read(pool, vm, host.ref)
    return base64.b64encode(await send_vtpm_request(hosts, host, read)).decode()


async def send_vtpm_request(hosts: HostQueries, host: Host, request: VtpmRequest) -> bytes:
    """Ask a host to read or write a VTPM's state, and return the state in its response.

    Raises:
        CannotContactHost: the host does not respond.
        OperationNotAllowed: the host cannot read or write the state.
    """
    timeout_s = VTPM_VOLUME_TIMEOUT_S if request.storage else REQUEST_TIMEOUT_S
    response = await hosts.query(host, request, VtpmResponse, timeout_s)
    if response.error:
        raise OperationNotAllowed(
            f"host {host.hostname} cannot access the VTPM's state: {response.error}"
        )
    return response.contents


def _decode_vtpm_state(contents: str) -> bytes:
    """Decode the persistent TPM state from the base64 value of `VTPM.set_contents`.

    XenServer appends a space and the volatile state of a suspended VM, which is ignored.

    Raises:
        InvalidValue: the value is not base64, or the state exceeds VTPM_BYTES_MAX.
    """
    try:
        state = base64.b64decode(contents.partition(" ")[0], validate=True)
    except ValueError as error:
        raise InvalidValue("contents", "not valid base64") from error
    if len(state) > VTPM_BYTES_MAX:
        raise InvalidValue("contents", f"larger than {format_size(VTPM_BYTES_MAX)}")
    return state


async def export_by_nbd(hosts: HostQueries, host: Host, export: ExportByNbd) -> NbdExported:
    """Ask a host to export a disk over NBD, and return the connection details.

    The export lasts only as long as it is renewed for its session.

    Raises:
        CannotContactHost: the host does not respond.
        XenApiError: the disk cannot be exported.
    """
    # A host must first activate the volumes of a disk on LVM.
    response: NbdResponse = await hosts.query(host, export, NbdResponse, READ_TIMEOUT_S)  # type: ignore[arg-type]
    if isinstance(response, NbdRefused):
        raise ReportedError(*response.error_info)
    assert isinstance(response, NbdExported), "an export request has only these two responses"
    return response


class NbdExports:
    """Tracks and renews the NBD exports of snapshots for this master's sessions."""

    def __init__(self, hosts: HostQueries, sessions: Sessions) -> None:
        self._hosts = hosts
        self._sessions = sessions
        self._sessions_by_host: dict[str, tuple[Host, set[SessionRef]]] = {}

    async def get_nbd_info(
        self, pool: Pool, request: VdiGetNbdInfo, session: Session
    ) -> list[dict[str, Any]]:
        """Export a snapshot over NBD, and return the result of `VDI.get_nbd_info`.

        The result has one record with the connection details, or is empty if no export is
        available.

        Raises:
            CannotContactHost: the host does not respond.
            XenApiError: the disk cannot be exported.
        """
        plan = plan_snapshot_export(pool, request)
        if plan is None:
            return []
        host, disk = plan
        export = ExportByNbd(disk=disk, session=session.uuid, owner=session.quota_owner)
        response = await export_by_nbd(self._hosts, host, export)
        self._sessions_by_host.setdefault(host.uuid, (host, set()))[1].add(session.ref)
        return [
            {
                "exportname": response.name,
                "address": host.address,
                "port": response.port,
                "cert": response.certificate,
                "subject": response.subject,
            }
        ]

    @periodic("renewal of NBD exports", every_s=RENEWAL_INTERVAL_S)
    async def renew(self) -> None:
        """Renew the exports of the sessions that still exist, so that all others expire."""
        for uuid, (host, refs) in list(self._sessions_by_host.items()):
            active = {ref: found for ref in refs if (found := self._sessions.get(ref))}
            refs.intersection_update(active)
            if not active:
                del self._sessions_by_host[uuid]
                continue
            renewal = RenewNbd(sessions=tuple(each.uuid for each in active.values()))
            with suppress(CannotContactHost):
                await self._hosts.query(host, renewal, NbdRenewed)
