"""The copies of TPM state in SRs on shared LUNs, with one small volume for each VM (ADR 94).

A volume is claimed and activated like a disk, so storage fencing covers it too. The volume of a
running guest stays active, so that its copies need no leader. A volume becomes complete only after
it has a valid record. A volume without one is therefore damaged, and never counts as an empty TPM.
"""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import wait
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final, TypeVar
from uuid import UUID

from host_agent.core.firmware.vtpm_slots import VOLUME_SIZE, empty_volume, latest_record, next_write
from host_agent.shell.ports.lvm import Volume
from host_agent.shell.storage.lvm.volume_groups import VolumeGroups, complete_volumes
from shared.process.files import read_direct, write_direct
from shared.process.threads import on_sr_file
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import XenApiError

_LOOP_CHECK_INTERVAL_S: Final = 1.0

T = TypeVar("T")


class LvmVtpms:
    """Implements `VtpmVolumes`. Its methods block a thread while the work runs on the event loop."""

    def __init__(self, groups: VolumeGroups) -> None:
        self._groups = groups
        self._loop: asyncio.AbstractEventLoop | None = None
        # The holds on the volumes of running guests, by VM UUID.
        self._holds: dict[str, AsyncExitStack] = {}

    async def start(self) -> None:
        """Use the running event loop from now on."""
        self._loop = asyncio.get_running_loop()

    def latest(self, sr_uuid: str, vm_uuid: str) -> tuple[int, bytes]:
        """Return the highest generation and its state, or (0, b"") if the VM has no volume."""
        return self._call(vm_uuid, self._latest(self._storage(sr_uuid), vm_uuid))

    def write(self, sr_uuid: str, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        """Store a generation and its state, after creating the volume if necessary."""
        self._call(vm_uuid, self._write(self._storage(sr_uuid), vm_uuid, copy))

    def release(self, vm_uuid: str) -> None:
        """Deactivate the VM's volume, if a write has left it active."""
        if vm_uuid in self._holds:
            self._call(vm_uuid, self._release(vm_uuid))

    def remove(self, sr_uuid: str, vm_uuid: str) -> None:
        """Delete the VM's volume, if it exists."""
        self.release(vm_uuid)
        self._call(vm_uuid, self._groups.remove(self._storage(sr_uuid), _volume_name(vm_uuid)))

    async def _latest(self, storage: StorageConfig, vm_uuid: str) -> tuple[int, bytes]:
        name = _volume_name(vm_uuid)
        async with AsyncExitStack() as stack:
            if vm_uuid not in self._holds:
                if name not in complete_volumes(await self._groups.read(storage)):
                    return 0, b""
                await stack.enter_async_context(self._groups.hold(storage, {name: False}))
            volume = await on_sr_file(read_direct, Path(storage.location, name), VOLUME_SIZE)
        if (record := latest_record(volume)) is None:
            raise OSError(f"the volume {storage.location}/{name} is damaged")
        return record.generation, record.contents

    async def _write(self, storage: StorageConfig, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        path = Path(storage.location, _volume_name(vm_uuid))
        if vm_uuid not in self._holds:
            async with AsyncExitStack() as stack:
                await self._hold(storage, path, stack)
                # A concurrent call may have taken a hold meanwhile.
                self._holds.setdefault(vm_uuid, AsyncExitStack()).push_async_exit(stack.pop_all())
        offset, data = next_write(await on_sr_file(read_direct, path, VOLUME_SIZE), *copy)
        await on_sr_file(write_direct, path, data, offset)

    async def _hold(self, storage: StorageConfig, path: Path, stack: AsyncExitStack) -> None:
        """Activate a volume for writing until `stack` is closed. A missing volume is created."""
        groups, name = self._groups, path.name
        metadata = await groups.read(storage)
        if name in complete_volumes(metadata):
            await stack.enter_async_context(groups.hold(storage, {name: True}))
            return
        if name in metadata.volumes:
            await groups.remove(storage, name, only_draft=True)
        new = [Volume(name=name, size=VOLUME_SIZE)]
        await stack.enter_async_context(groups.hold(storage, {name: True}, new=new))
        await on_sr_file(write_direct, path, empty_volume())
        await groups.commit(storage, [name])

    async def _release(self, vm_uuid: str) -> None:
        if hold := self._holds.pop(vm_uuid, None):
            await hold.aclose()

    async def _release_on_failure(self, vm_uuid: str, work: Coroutine[Any, Any, T]) -> T:
        """Run `work`. A fenced host gets a new key only after it has deactivated stale volumes."""
        try:
            return await work
        except (OSError, ValueError, XenApiError) as error:
            await self._release(vm_uuid)
            raise OSError(str(error)) from error

    def _call(self, vm_uuid: str, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the event loop, and wait for its result or for the end of the loop."""
        loop = self._loop
        if loop is None or not loop.is_running():
            work.close()
            raise OSError("the agent is not running")
        future = asyncio.run_coroutine_threadsafe(self._release_on_failure(vm_uuid, work), loop)
        while loop.is_running() and not future.done():
            wait([future], _LOOP_CHECK_INTERVAL_S)
        if not future.done() or future.cancelled():
            raise OSError("the agent is stopping")
        return future.result()

    def _storage(self, sr_uuid: str) -> StorageConfig:
        for storage in self._groups.luns.connected():
            if storage.sr_uuid == sr_uuid:
                return storage
        raise OSError(f"the SR {sr_uuid}, which holds the TPM state, is not attached to this host")


def _volume_name(vm_uuid: str) -> str:
    """Return the volume's name. The leader recognizes a guest's volumes by its UUID."""
    return f"tpm-{UUID(vm_uuid)}"
