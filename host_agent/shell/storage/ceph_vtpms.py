"""The copies of TPM state in SRs in Ceph, with one small RBD image for each VM.

Problem: no host is fenced from these images. A host that has lost the VM may still have one write in
flight, which then replaces a slot (vtpm_slots.py) that the VM's next host has written since.

Mechanism: each copy is written to both slots of its pair, one after the other. The image is read
before each write, and nothing is written if it has a higher generation.

Safety: a late write therefore replaces at most one of two equal records. Ceph applies a write
within one object atomically, so an image either reads as zeros or has a valid record.

Every QEMU process with a disk in the SR has the key of the Ceph user, and can read these images. The
state is therefore encrypted and authenticated with `StorageConfig.vtpm_key`, which QEMU never gets.

See docs/design/guests.md#tpm-state.
"""

import hashlib
import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from host_agent.core.firmware.vtpm_slots import VOLUME_SIZE, latest_record, next_write
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.storage.volumes import PoolStorage
from host_agent.shell.storage.vtpm_volumes import LoopCaller, volume_name
from shared.images.nbd import NbdImage, open_nbd_image
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import XenApiError

_NONCE_BYTES: Final = 12

T = TypeVar("T")


class CephVtpms(LoopCaller):
    """Implements `VtpmVolumes`. Its methods block a thread while the work runs on the event loop."""

    def __init__(self, pools: PoolStorage) -> None:
        self._pools = pools

    def latest(self, storage: StorageConfig, vm_uuid: str) -> tuple[int, bytes]:
        """Return the highest generation and its state, or (0, b"") if the VM has no image."""
        return self._call(storage, partial(self._latest, storage, volume_name(vm_uuid)))

    def write(self, storage: StorageConfig, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        """Store a generation and its state, after creating the image if necessary."""
        self._call(storage, partial(self._write, storage, volume_name(vm_uuid), copy))

    def release(self, vm_uuid: str) -> None:
        """Do nothing, because an image is open only during a call."""

    def remove(self, storage: StorageConfig, vm_uuid: str) -> None:
        """Delete the VM's image, if it exists."""
        self._call(storage, partial(self._pools.delete_volume, storage, volume_name(vm_uuid)))

    async def _latest(self, storage: StorageConfig, name: str) -> tuple[int, bytes]:
        if not await self._pools.has_volume(storage, name):
            return 0, b""
        options = await self._pools.volume_options(storage, name)
        async with open_nbd_image(options, writes=False) as image:
            volume = await image.read(0, VOLUME_SIZE)
        if record := latest_record(volume):
            return record.generation, _decrypt(storage, name, record.contents)
        if volume != bytes(VOLUME_SIZE):
            raise OSError(f"the image {storage.location}/{name} is damaged")
        return 0, b""

    async def _write(self, storage: StorageConfig, name: str, copy: tuple[int, bytes]) -> None:
        if not await self._pools.has_volume(storage, name):
            await self._pools.create_volume(storage, name, VOLUME_SIZE)
        options = await self._pools.volume_options(storage, name)
        async with open_nbd_image(options, writes=True) as image:
            generation, contents = copy
            await write_both_slots(image, generation, _encrypt(storage, contents))

    def _call(self, storage: StorageConfig, work: Callable[[], Awaitable[T]]) -> T:
        async def attempt() -> T:
            try:
                return await work()
            except (ValueError, XenApiError, HypervisorUnavailable) as error:
                raise OSError(str(error)) from error

        return self._wait_for(attempt())


def _cipher(storage: StorageConfig) -> AESGCM:
    if not storage.vtpm_key:
        raise OSError(f"the key for TPM state in the SR {storage.sr_uuid} is missing")
    return AESGCM(hashlib.sha256(storage.vtpm_key.encode()).digest())


def _encrypt(storage: StorageConfig, contents: bytes) -> bytes:
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + _cipher(storage).encrypt(nonce, contents, None)


def _decrypt(storage: StorageConfig, name: str, stored: bytes) -> bytes:
    try:
        return _cipher(storage).decrypt(stored[:_NONCE_BYTES], stored[_NONCE_BYTES:], None)
    except InvalidTag:
        raise OSError(
            f"the image {storage.location}/{name} was modified, or belongs to another VTPM"
        ) from None


async def write_both_slots(image: NbdImage, generation: int, contents: bytes) -> None:
    """Write a copy to both slots of its pair, unless the image has a higher generation."""
    for _ in range(2):
        volume = await image.read(0, VOLUME_SIZE)
        if (record := latest_record(volume)) and record.generation > generation:
            return
        await image.write(*next_write(volume, generation, contents))
        await image.flush()
