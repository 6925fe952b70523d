"""The copies of TPM state in SRs on shared LUNs, with one small volume for each VM.

A volume is claimed and activated like a disk, so storage fencing covers it too. The volume of a
running guest stays active, so that its copies need no leader. A volume becomes complete only after
it has a valid record. A volume without one is therefore damaged, and never counts as an empty TPM.

An SR with VTPMs cannot be destroyed.

See docs/design/storage.md#luns.
"""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import TypeVar

from host_agent.core.firmware.vtpm_slots import VOLUME_SIZE, empty_volume, latest_record, next_write
from host_agent.shell.ports.lvm import Volume
from host_agent.shell.storage.lvm.volume_groups import VolumeGroups, complete_volumes
from host_agent.shell.storage.vtpm_volumes import LoopCaller, volume_name
from shared.process.files import read_direct, write_direct
from shared.process.threads import on_sr_file
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import XenApiError

T = TypeVar("T")


class LvmVtpms(LoopCaller):
    """Implements `VtpmVolumes`. Its methods block a thread while the work runs on the event loop."""

    def __init__(self, groups: VolumeGroups) -> None:
        self._groups = groups
        # The holds on the volumes of running guests, by the UUIDs of the VM and of the SR.
        self._holds: dict[str, dict[str, AsyncExitStack]] = {}

    def latest(self, storage: StorageConfig, vm_uuid: str) -> tuple[int, bytes]:
        """Return the highest generation and its state, or (0, b"") if the VM has no volume."""
        return self._call(vm_uuid, partial(self._latest, self._connected(storage), vm_uuid))

    def write(self, storage: StorageConfig, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        """Store a generation and its state, after creating the volume if necessary."""
        self._call(vm_uuid, partial(self._write, self._connected(storage), vm_uuid, copy))

    def release(self, vm_uuid: str) -> None:
        """Deactivate the VM's volumes, if writes have left any active."""
        if vm_uuid in self._holds:
            self._call(vm_uuid, partial(self._release, vm_uuid))

    def remove(self, storage: StorageConfig, vm_uuid: str) -> None:
        """Delete the VM's volume, if it exists."""
        self._call(vm_uuid, partial(self._remove, self._connected(storage), vm_uuid))

    async def _remove(self, storage: StorageConfig, vm_uuid: str) -> None:
        if hold := self._holds.get(vm_uuid, {}).pop(storage.sr_uuid, None):
            await hold.aclose()
        await self._groups.remove(storage, volume_name(vm_uuid))

    async def _latest(self, storage: StorageConfig, vm_uuid: str) -> tuple[int, bytes]:
        name = volume_name(vm_uuid)
        async with AsyncExitStack() as stack:
            if storage.sr_uuid not in self._holds.get(vm_uuid, ()):
                if name not in complete_volumes(await self._groups.read(storage)):
                    return 0, b""
                await stack.enter_async_context(self._groups.hold(storage, {name: False}))
            volume = await on_sr_file(read_direct, Path(storage.location, name), VOLUME_SIZE)
        if (record := latest_record(volume)) is None:
            raise OSError(f"the volume {storage.location}/{name} is damaged")
        return record.generation, record.contents

    async def _write(self, storage: StorageConfig, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        path = Path(storage.location, volume_name(vm_uuid))
        if storage.sr_uuid not in self._holds.get(vm_uuid, ()):
            async with AsyncExitStack() as stack:
                await self._hold(storage, path, stack)
                # A concurrent call may have taken a hold meanwhile.
                holds = self._holds.setdefault(vm_uuid, {})
                holds.setdefault(storage.sr_uuid, AsyncExitStack()).push_async_exit(stack.pop_all())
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
        async with AsyncExitStack() as stack:
            for hold in self._holds.pop(vm_uuid, {}).values():
                stack.push_async_exit(hold)

    async def _release_on_failure(self, vm_uuid: str, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work`. A fenced host gets a new key only after it has deactivated stale volumes."""
        try:
            return await work()
        except (OSError, ValueError, XenApiError) as error:
            await self._release(vm_uuid)
            raise OSError(str(error)) from error

    def _call(self, vm_uuid: str, work: Callable[[], Awaitable[T]]) -> T:
        return self._wait_for(self._release_on_failure(vm_uuid, work))

    def _connected(self, storage: StorageConfig) -> StorageConfig:
        for connected in self._groups.luns.connected():
            if connected.sr_uuid == storage.sr_uuid:
                return connected
        raise OSError(
            f"the SR {storage.sr_uuid}, which holds the TPM state, is not attached to this host"
        )
