"""Keeps the UEFI variables of running guests in their SRs, for a restart after a host failure.

Problem: the event log gets changed variables only every ten minutes. A guest that has enrolled a key
or changed its boot entries meanwhile would restart without them, and might not boot.

Mechanism: each change is copied to the VTPM store in an SR of the guest's disks, under a name that
derives from the VM's UUID. The copy is deleted when the guest has left a host that held its lease,
because the pool then has the final variables.

Safety: a start uses a copy only if the pool names its incarnation, which it does only after a host
failure, and until the variables are replaced. As for TPM state, a stale host writes an older
generation. Without a usable copy, the guest starts with the variables of the event log.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Protocol

import structlog
from msgspec.structs import replace

from host_agent.core.firmware.efi_variables import nvram_image
from host_agent.shell.ports.hypervisor import Hypervisor, HypervisorUnavailable
from host_agent.shell.qemu.firmware import nvram_template
from host_agent.shell.qemu.vtpm_store import GENERATIONS_PER_INCARNATION, VtpmStore
from shared.process.threads import in_sr_thread
from shared.protocol.messages import DomainConfig, UefiConfig
from shared.protocol.storage import StorageConfig
from shared.protocol.vtpm import ReadVtpm
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import derive

POLL_INTERVAL_S: Final = 1.0
RETRY_DELAY_S: Final = 30.0
# Seed of derived IDs: do not reword.
_COPY_PURPOSE: Final = "UEFI variables"

log = structlog.get_logger(__name__)


class Lease(Protocol):
    """What the copies need to know about the host's lease."""

    def losses(self) -> int:
        """Return how often the leader has, or may have, declared this host dead."""
        ...


@dataclass(slots=True)
class _Guest:
    """An incarnation on this host. `generation` is that of its copy in `storage`, or 0."""

    incarnation: int
    lease_losses: int
    variables: str
    storage: StorageConfig | None = None
    generation: int = 0


class VariableCopies:
    """Copies the UEFI variables of this host's guests.

    Args:
        versions: returns a value for each VM with an NVRAM file, which changes with the file. It
            blocks.
        srs_of: returns the SRs of a VM's writable disks.
    """

    def __init__(
        self,
        hypervisor: Hypervisor,
        store: VtpmStore,
        lease: Lease,
        *,
        versions: Callable[[], dict[str, int]],
        srs_of: Callable[[str], Awaitable[list[StorageConfig]]],
    ) -> None:
        self._hypervisor, self._store, self._lease = hypervisor, store, lease
        self._versions, self._srs_of = versions, srs_of
        self._guests: dict[str, _Guest] = {}
        self._handled: dict[str, int] = {}
        self._busy: set[str] = set()

    async def run(self) -> None:
        """Handle each change of an NVRAM file, until cancelled. A stalled SR delays only its guests."""
        self._busy.clear()
        async with asyncio.TaskGroup() as tasks:
            while True:
                versions = await asyncio.to_thread(self._versions)
                for vm_uuid in (versions.keys() | self._handled.keys()) - self._busy:
                    if versions.get(vm_uuid) != self._handled.get(vm_uuid):
                        self._busy.add(vm_uuid)
                        tasks.create_task(self._handle(vm_uuid, versions.get(vm_uuid)))
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _handle(self, vm_uuid: str, version: int | None) -> None:
        try:
            if version is None:
                del self._handled[vm_uuid]
                await self.forget(vm_uuid)
            elif await self.update(vm_uuid):
                self._handled[vm_uuid] = version
        except (OSError, InvalidValue, HypervisorUnavailable) as error:
            log.warning("firmware.variables_not_copied", vm=vm_uuid, why=str(error))
            self._handled.setdefault(vm_uuid, 0)
            await asyncio.sleep(RETRY_DELAY_S)
        self._busy.discard(vm_uuid)

    async def update(self, vm_uuid: str) -> bool:
        """Copy a guest's variables if they have changed, and return whether the guest is active.

        A guest that is new here takes an existing copy over, which would otherwise become outdated.

        Raises:
            OSError: the copy cannot be read or written.
        """
        seen = await self._hypervisor.observe(vm_uuid)
        if seen is None or seen.domid < 0:
            return False
        variables, guest = await self._hypervisor.efi_variables(vm_uuid), self._guests.get(vm_uuid)
        if guest is not None and guest.incarnation == seen.incarnation:
            if not variables or variables == guest.variables:
                return True
        elif not variables:
            return False
        else:
            guest = None
        srs = sorted(await self._srs_of(vm_uuid), key=lambda x: (not x.shared, x.sr_uuid))
        if not srs:
            return True
        storage, name = _with_key(srs[0], vm_uuid), _copy_name(vm_uuid)
        latest, _ = await in_sr_thread(storage.sr_uuid, self._store.latest, name, storage)
        is_needed, first = (
            guest is not None or latest,
            seen.incarnation * GENERATIONS_PER_INCARNATION,
        )
        guest = guest or _Guest(seen.incarnation, self._lease.losses(), variables)
        if is_needed and latest < first + GENERATIONS_PER_INCARNATION:
            await self._write(vm_uuid, guest, storage, (max(latest + 1, first), variables))
        guest.variables, self._guests[vm_uuid] = variables, guest
        return True

    async def _write(
        self, vm_uuid: str, guest: _Guest, storage: StorageConfig, copy: tuple[int, str]
    ) -> None:
        """Store variables. The generation is used only if the guest has no copy in that SR yet."""
        name, (generation, variables) = _copy_name(vm_uuid), copy
        if guest.storage is not None and guest.storage.sr_uuid == storage.sr_uuid:
            generation = guest.generation
        else:
            await self._remove(vm_uuid, guest)

        def write() -> None:
            self._store.write(name, generation, variables.encode(), storage)
            self._store.release(name)

        await in_sr_thread(storage.sr_uuid, write)
        guest.storage, guest.generation = storage, generation

    async def forget(self, vm_uuid: str) -> None:
        """Delete the copy of a guest that has left, unless the pool may lack its last report."""
        guest = self._guests.pop(vm_uuid, None)
        if guest is not None and guest.lease_losses == self._lease.losses():
            await self._remove(vm_uuid, guest)

    async def _remove(self, vm_uuid: str, guest: _Guest) -> None:
        """Delete the guest's copy, unless another host has taken it over."""
        name, storage, guest.storage = _copy_name(vm_uuid), guest.storage, None

        def remove() -> None:
            if self._store.latest(name, storage)[0] == guest.generation:
                self._store.remove(name, storage)

        if storage is not None:
            await in_sr_thread(storage.sr_uuid, remove)


async def with_copied_variables(store: VtpmStore, config: DomainConfig) -> DomainConfig:
    """Return the configuration of a start, with the variables that a failed host has left, if any."""
    if (uefi := config.uefi) is None or not uefi.copy_srs:
        return config
    try:
        variables = await _newest_copy(store, config.vm_uuid, uefi) or uefi.variables
    except (OSError, UnicodeError, InvalidValue) as error:
        log.warning("firmware.variables_not_loaded", vm=config.vm_uuid, why=str(error))
        variables = uefi.variables
    return replace(config, uefi=replace(uefi, variables=variables, copy_srs=(), copy_incarnation=0))


async def _newest_copy(store: VtpmStore, vm_uuid: str, uefi: UefiConfig) -> str:
    """Return the copied variables, or "". They are checked against this host's firmware."""
    read = ReadVtpm(vm_uuid=_copy_name(vm_uuid), incarnation_min=uefi.copy_incarnation)
    copies = [
        await in_sr_thread(x.sr_uuid, store.current, replace(read, storage=_with_key(x, vm_uuid)))
        for x in uefi.copy_srs
    ]
    variables = max(copies)[1].decode()
    if template := await asyncio.to_thread(nvram_template, has_secure_boot=uefi.has_secure_boot):
        await asyncio.to_thread(lambda: nvram_image(template.read_bytes(), variables))
    return variables


def _copy_name(vm_uuid: str) -> str:
    return derive(vm_uuid, _COPY_PURPOSE)


def _with_key(storage: StorageConfig, vm_uuid: str) -> StorageConfig:
    """Return the SR with the key that Ceph's store requires. The variables are no secret."""
    return replace(storage, vtpm_key=vm_uuid)
