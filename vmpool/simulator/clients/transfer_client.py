"""A client that imports and exports disks, and uses changed block tracking (CBT).

Meanwhile guests write, and snapshots are created and destroyed. The client checks that:

- An export never contains a partial import.
- All exports of a snapshot are identical.
- If two snapshots of a disk differ, CBT lists changed blocks.
"""

import base64
from typing import Final

from host_agent.shell.simulated.storage import SAVED_IMAGE_PREFIX, disk_key, read_content
from pool_master.shell.transfers.http import EXPORT_PATH, IMPORT_PATH
from shared.protocol.messages import DomainState
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX
from shared.xenapi.refs import VdiRef
from vmpool.simulator.checks.disks import ONE_DISK_WRITER
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.clients.client import Refused
from vmpool.simulator.clients.disk_client import Action, DiskClient
from vmpool.simulator.memory.images import (
    DISK_BYTES,
    ZEROS,
    content_from_bytes,
    image_bytes,
    is_partial,
    uniform_content,
    write_content,
)
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.http_requests import HttpRequest, send_request

USER_DISKS: Final = 'field "type" = "user" and field "managed" = "true"'
SNAPSHOTS: Final = f'{USER_DISKS} and field "is_a_snapshot" = "true"'
NON_SNAPSHOTS: Final = f'{USER_DISKS} and field "is_a_snapshot" = "false"'
DISCONNECT_PROBABILITY: Final = 0.2


class TransferClient(DiskClient):
    """A client that transfers disks during `use_disks`. A `DiskClient` must create the SR."""

    def __init__(self, cluster: Cluster, checks: Checks, name: str, *, vms_max: int) -> None:
        super().__init__(cluster, checks, name, vms_max=vms_max)
        self._cluster, self._observer = cluster, checks.observer
        self._chosen_imports = checks.chosen_imports
        # The content of each snapshot VDI, by reference.
        self._contents: dict[str, str] = {}
        # The VM that is backed up repeatedly, and its latest snapshot.
        self._backup_vm, self._last_snapshot = "", ""
        self._write_count = 0

    async def _perform_random_action(self) -> None:
        if await self.session.call("SR.get_all"):
            await super()._perform_random_action()

    def _actions(self) -> tuple[Action, ...]:
        return (
            *(self._import, self._import, self._export, self._export, self._export),
            *(
                self._simulate_guest_writes,
                self._simulate_guest_writes,
                self._simulate_guest_writes,
            ),
            *(
                self._enable_cbt,
                self._add_disk,
                self._snapshot,
                self._snapshot,
                self._destroy_snapshot,
            ),
            *(self._list_changes, self._list_changes, self._destroy_data),
            *((self._back_up,) * 14),
        )

    def _new_content(self) -> str:
        self._write_count += 1
        return uniform_content(f"{self.name}{self._write_count}")

    async def _random_disk(self, where: str) -> str | None:
        """Return a random usable VDI that matches the filter expression, or None."""
        disks = self._filter_excluded(await self.session.call("VDI.get_all_records_where", where))
        return self._rng.choice(disks) if disks else None

    # --- over HTTP

    async def _import(self, _sr: str) -> None:
        """Import new content into a random disk, sometimes disconnecting partway."""
        if vdi := await self._random_disk(NON_SNAPSHOTS):
            image = image_bytes(self._new_content())
            starts = range(0, DISK_BYTES, CHUNK_BYTES_MAX)
            parts = tuple(image[start : start + CHUNK_BYTES_MAX] for start in starts)
            await self._transfer(IMPORT_PATH, vdi, parts)

    async def _export(self, _sr: str) -> None:
        """Export a random disk or snapshot, and check that it contains no partial import.

        A snapshot must also have the same content as when it was first read.
        """
        is_snapshot = self._rng.random() < 0.7
        if vdi := await self._random_disk(SNAPSHOTS if is_snapshot else NON_SNAPSHOTS):
            content = content_from_bytes(await self._transfer(EXPORT_PATH, vdi))
            # After a pool restore, a memory image can be an ordinary disk.
            is_import = content != ZEROS and not content.startswith(SAVED_IMAGE_PREFIX)
            if is_import and is_partial(content) and content not in self._chosen_imports:
                self._checks.fail(
                    ONE_DISK_WRITER, f"the export of {vdi} contains a partial import: {content}"
                )
            if is_snapshot:
                self._check_snapshot(vdi, content)

    async def _transfer(self, path: str, vdi: str, parts: tuple[bytes, ...] = ()) -> bytes:
        """Upload `parts` to a VDI, or download it if there are none. Return the response body.

        `path` is the URL path of the import or export. The client sometimes disconnects partway,
        which the observer counts for an upload.

        Raises:
            Refused: the response is an error.
            ConnectionDropped: the response is missing or incomplete.
        """
        address, session = await self.session.leader_connection()
        request = HttpRequest(
            path=path,
            query=f"session_id={session}&vdi={vdi}",
            parts=parts,
            pause_s=self._rng.choice((0.0, 0.1, 2.0)),
            disconnect_at=self._rng.randint(1, 2)
            if self._rng.random() < DISCONNECT_PROBABILITY
            else 0,
        )
        self._checks.log(
            f"{self.name}: {path} {vdi}, disconnects after part {request.disconnect_at} (0: never)"
        )
        if parts and request.disconnect_at:
            self._observer.on_client_disconnect(self.name)
        response = await send_request(self._cluster, address, request)
        if response.status != 200:
            raise Refused(bytes(response.body).decode().split())
        return bytes(response.body)

    # --- snapshots

    def _check_snapshot(self, vdi: str, content: str) -> None:
        before = self._contents.setdefault(vdi, content)
        if content != before:
            self._checks.fail(
                ONE_DISK_WRITER, f"the snapshot {vdi} has changed from {before} to {content}"
            )

    def _stored_content(self, vdi: str) -> str:
        """Return a snapshot VDI's content, read from its SR, and check that it is unchanged."""
        location = self._checks.pool.vdis[VdiRef(vdi)].location
        disks = self._cluster.storage
        (key,) = (key for key in disks if key.endswith(f"|{location}"))
        content = content_from_bytes(image_bytes(read_content(disks, key)))
        self._check_snapshot(vdi, content)
        return content

    async def _back_up(self, _sr: str) -> None:
        """Snapshot a running VM and destroy its previous snapshot, which triggers a merge.

        The same VM is used as long as it has an attached disk. Otherwise this only chooses the next
        VM.
        """
        call = self.session.call
        vbds = self._checks.pool.vbds.values()
        vms = {
            x.config.VM for x in vbds if x.currently_attached and x.config.VM not in self.excluded
        }
        if self._backup_vm not in vms:
            self._backup_vm, self._last_snapshot = (
                self._rng.choice(sorted(vms)) if vms else "",
                "",
            )
            return
        last, self._last_snapshot = self._last_snapshot, ""
        self._last_snapshot = await call("VM.snapshot", self._backup_vm, "backup", [])
        if last:
            await self._destroy_with_disks(last)

    async def _enable_cbt(self, _sr: str) -> None:
        """Enable changed block tracking on all managed user disks that are not snapshots."""
        for vdi in await self.session.call("VDI.get_all_records_where", NON_SNAPSHOTS):
            await self.session.call("VDI.enable_cbt", vdi)

    async def _list_changes(self, _sr: str) -> None:
        """Check that CBT lists changed blocks if two random snapshots of a disk differ."""
        records = await self.session.call("VDI.get_all_records_where", SNAPSHOTS)
        pairs = [
            (old, new)
            for old, one in records.items()
            for new, other in records.items()
            if old != new and one["snapshot_of"] == other["snapshot_of"]
        ]
        if pairs:
            old, new = self._rng.choice(pairs)
            listed = await self.session.call("VDI.list_changed_blocks", old, new)
            is_same = self._stored_content(old) == self._stored_content(new)
            if not is_same and not any(base64.b64decode(listed)):
                self._checks.fail(
                    ONE_DISK_WRITER, f"no block is listed as changed from {old} to {new}"
                )

    async def _destroy_data(self, _sr: str) -> None:
        """Destroy the data of a random snapshot, retaining only its CBT metadata."""
        if vdi := await self._random_disk(SNAPSHOTS):
            await self.session.call("VDI.data_destroy", vdi)

    async def _simulate_guest_writes(self, _sr: str) -> None:
        """Write new content to the writable disks of all running guests.

        Excluded guests and guests on a frozen host are skipped. `SanGuests` writes to the SAN.
        """
        store, disks, san = self._cluster.store, self._cluster.storage, self._cluster.san
        for guest in self._cluster.fabric.running_guests():
            domain = store.read(guest.host, guest.vm_uuid)
            if (
                domain is None
                or guest.state is not DomainState.RUNNING
                or guest.host in store.frozen
                or guest.vm_uuid in self.excluded
            ):
                continue
            for disk in domain.config.disks:
                key = disk_key(guest.host, disk)
                if key in disks and not disk.read_only and not san.volumes_among([key]):
                    write_content(disks, key, self._new_content())
