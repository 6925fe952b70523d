"""The probes of the SRs that are plugged on this host, whether or not a guest uses them."""

from dataclasses import dataclass
from functools import partial
from typing import Final

from host_agent.shell.ports.probes import Probe
from host_agent.shell.ports.storage import Storage
from host_agent.shell.reports.lun_watch import LunWatch
from host_agent.shell.storage.iso_libraries import IsoLibraries
from host_agent.shell.storage.pool_coordinator import PoolCoordinator
from shared.hardware.host_conditions import Dependency
from shared.protocol.messages import HostDependencies
from shared.protocol.storage import StorageConfig
from shared.storage.sr_types import SrDriver, type_or_default

# libvirt opens a new session with Ceph's monitors for each check.
CEPH_INTERVAL_ROUNDS: Final = 3


@dataclass(frozen=True, slots=True)
class StorageProbes:
    """Creates a probe for each SR. The last two fields are None on a host without shared LUNs."""

    storage: Storage
    libraries: IsoLibraries
    lun_watch: LunWatch | None
    coordinator: PoolCoordinator | None

    def __call__(self, dependencies: HostDependencies) -> list[Probe]:
        """Return the probes of the host's SRs."""
        return [self._probe(sr) for sr in dependencies.srs]

    def _probe(self, sr: StorageConfig) -> Probe:
        is_ceph = type_or_default(sr.type).driver is SrDriver.CEPH
        return Probe(
            name=f"the SR {sr.sr_uuid}",
            dependency=Dependency.STORAGE,
            subjects=(sr.sr_uuid,),
            check=partial(self._check, sr),
            interval_rounds=CEPH_INTERVAL_ROUNDS if is_ceph else 1,
        )

    async def _check(self, sr: StorageConfig) -> None:
        """Check an SR. A shared LUN gets no further request while its other watches are content."""
        if self.lun_watch is not None and self.lun_watch.has_lost_all_paths(sr.sr_uuid):
            raise OSError("all paths to the LUN are down")
        if sr.kind.has_isos:
            await self.libraries.check(sr)
        elif self.coordinator is None or not self.coordinator.has_reached_lun(sr.sr_uuid):
            await self.storage.check(sr)
