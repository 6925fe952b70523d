"""`vmpool up` with the storage of a default installation: a local SR and ISO library per host.

Run as a module, this is that command. Its simulated hosts also get what the matrix needs and the
demonstration lacks: a scripted SAN, room for huge disks, TPM state that is stored per host and per
SR, and domains to adopt.
"""

from dataclasses import replace as replace_field
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from host_agent import __main__ as agent_main
from host_agent.config import AgentConfig
from host_agent.shell import hypervisors
from host_agent.shell.qemu.vtpm_store import VtpmStore
from host_agent.shell.reports import lun_watch
from host_agent.shell.simulated import storage as simulated_storage
from host_agent.shell.simulated.machine import SimulatedMachine, SimulatedTimings
from host_agent.shell.simulated.machine_wide import MachineWideHypervisor, open_disks
from host_agent.shell.simulated.storage import DirectoryMapping, disk_key
from shared.protocol.codec import decode, encode
from shared.protocol.messages import DomainConfig, DomainObservation, MigrateDomain
from shared.protocol.requests.found_domains import DomainsFound, FindDomains, FoundDomain
from shared.protocol.storage import CopyVtpm, StorageConfig
from shared.protocol.vtpm import LOCAL_VTPM, VTPM
from shared.storage.sr_types import SrDriver
from tests.support.scripted_san import backends_with_san
from vmpool.cli.app import main
from vmpool.machine.config.one_machine import PoolOnOneMachine
from vmpool.machine.jobs import dispatcher

SR_SIZE: Final = 64 << 40


def foreign_domains(fabric: Path) -> DirectoryMapping:
    """Return the encoded `FoundDomain`s that the first simulated host can adopt, by UUID."""
    return DirectoryMapping(fabric.with_name("foreign"))


class _VtpmsInSrs:
    """Implements `VtpmVolumes` for all types of simulated SRs."""

    def __init__(self, fabric: Path) -> None:
        self._copies = DirectoryMapping(fabric.with_name("sr-vtpms"))

    def latest(self, storage: StorageConfig, vm_uuid: str) -> tuple[int, bytes]:
        stored = self._copies.get(f"{storage.sr_uuid}|{vm_uuid}", b"0 ")
        generation, _, state = stored.partition(b" ")
        return int(generation), state

    def write(self, storage: StorageConfig, vm_uuid: str, copy: tuple[int, bytes]) -> None:
        self._copies[f"{storage.sr_uuid}|{vm_uuid}"] = b"%d %b" % copy

    def release(self, vm_uuid: str) -> None:
        pass

    def remove(self, storage: StorageConfig, vm_uuid: str) -> None:
        self._copies.pop(f"{storage.sr_uuid}|{vm_uuid}", None)


def _vtpm_store(fabric: Path, host: str) -> VtpmStore:
    directory = fabric.with_name("host-vtpms") / host
    directory.mkdir(parents=True, exist_ok=True)
    store = VtpmStore(str(directory), is_simulated=True)
    store.volumes = dict.fromkeys(SrDriver, _VtpmsInSrs(fabric))
    return store


class _Hypervisor(MachineWideHypervisor):
    """A simulated host that can adopt domains, and whose guests carry their TPM state along."""

    def __init__(
        self,
        directory: Path,
        host_name: str,
        *,
        timings: SimulatedTimings,
        machine: SimulatedMachine,
    ) -> None:
        capabilities = tuple(LOCAL_VTPM if x == VTPM else x for x in machine.capabilities)
        machine = replace_field(machine, capabilities=capabilities)
        super().__init__(directory, host_name, timings=timings, machine=machine)
        self.vtpms = _vtpm_store(directory, host_name)
        self._foreign = foreign_domains(directory)
        # The TPM state of migrating guests, which a real guest has in its memory.
        self._carried = DirectoryMapping(directory.with_name("carried-vtpms"))

    async def find_domains(self, request: FindDomains) -> DomainsFound:
        foreign = self._foreign.items() if self._name == "host1" else ()
        found = (data for uuid, data in foreign if uuid > request.after)
        return DomainsFound(domains=tuple(decode(data, FoundDomain) for data in found))

    async def start(self, config: DomainConfig, *, paused: bool) -> DomainObservation:
        if config.adopts:
            found = decode(self._foreign.pop(config.vm_uuid), FoundDomain)
            disks = open_disks(self._directory)
            for old, new in zip(found.disks, config.disks, strict=True):
                old_key = disk_key(self._name, replace(new, source=old.source))
                disks[disk_key(self._name, new)] = disks.pop(old_key)
            config, paused = replace(config, adopts=False), False
        return await super().start(config, paused=paused)

    async def copy_vtpm(self, copy: CopyVtpm) -> None:
        self.vtpms.copy(copy)

    async def discard_vtpm(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, is_copy: bool = False
    ) -> None:
        self.vtpms.remove(vm_uuid, storage)

    async def begin_vtpm_move(self, vm_uuid: str, target: StorageConfig) -> None:
        generation, state = self._running_vtpm(vm_uuid)
        self.vtpms.write(vm_uuid, generation + 1, state, target)

    async def migrate(self, vm_uuid: str, incarnation: int, destination: MigrateDomain) -> None:
        self._carried[vm_uuid] = encode(self._running_vtpm(vm_uuid))
        await super().migrate(vm_uuid, incarnation, destination)

    async def settle_incoming(
        self, vm_uuid: str, incarnation: int, vtpm_storage: StorageConfig | None = None
    ) -> DomainObservation | None:
        seen = await super().settle_incoming(vm_uuid, incarnation, vtpm_storage)
        if seen and (carried := self._carried.pop(vm_uuid, None)):
            generation, state = decode(carried, tuple[int, bytes])
            if state:
                storage = vtpm_storage or self._vtpm_storage(vm_uuid)
                self.vtpms.write(vm_uuid, generation + 1, state, storage)
        return seen

    def _running_vtpm(self, vm_uuid: str) -> tuple[int, bytes]:
        return self.vtpms.latest(vm_uuid, self._vtpm_storage(vm_uuid))

    def _vtpm_storage(self, vm_uuid: str) -> StorageConfig | None:
        domain = self.fabric.get(self._name, vm_uuid)
        return domain.config.vtpm_storage if domain else None


def _backends(config: AgentConfig) -> hypervisors.Backends:
    if not config.hypervisor_uri.startswith("simulated:"):
        return hypervisors.choose_backends(config)
    backends = backends_with_san(config)
    assert isinstance(backends.hypervisor, _Hypervisor)
    return replace_field(backends, vtpms=backends.hypervisor.vtpms)


def _without_shared_directory(write: Any, *arguments: Any, **options: Any) -> Any:
    return write(*arguments, **options | {"shared": None})


if __name__ == "__main__":
    vars(agent_main).update(choose_backends=_backends)
    vars(hypervisors).update(MachineWideHypervisor=_Hypervisor)
    vars(simulated_storage).update(SR_SIZE=SR_SIZE)
    vars(lun_watch).update(POLL_INTERVAL_S=0.2)
    vars(dispatcher).update(IDLE_POLL_INTERVAL_S=0.5, NICENESS=0)
    PoolOnOneMachine.write = partial(_without_shared_directory, PoolOnOneMachine.write)  # type: ignore[method-assign]
    main()
