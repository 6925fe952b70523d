"""Simulates QEMU's image locks on shared storage, including the locks that storage keeps for a failed host.

Locks are not enforced unless a test or a fault asks for it. Ceph and LVM have none, and a lock would hide a split brain that
the simulator's checks must find.
"""

from collections.abc import Callable, Iterator

from host_agent.shell.simulated.fabric_store import FabricStore
from host_agent.shell.simulated.storage import disk_key
from shared.protocol.messages import DomainConfig
from shared.xenapi.errors import DiskLocked

# The locks that one host holds: for each disk, whether its domain writes to it.
HostLocks = tuple[str, dict[str, bool]]


class SimulatedLocks:
    """The image locks of one fabric.

    They are enforced while `enforcers` is positive. `stale` lists the locks that outlive their domains; these block every
    host but the one that took them. A frozen guest keeps its locks while its host `reaches_storage`.
    """

    def __init__(self, store: FabricStore) -> None:
        self._store = store
        self.enforcers = 0
        self.stale: list[HostLocks] = []
        self.reaches_storage: Callable[[str], bool] = lambda _host: True

    def locks_of(self, host: str) -> HostLocks:
        """Return the locks of the domains that the host runs, or ran when it failed."""
        configs = (domain.config for domain in self._store.domains(host))
        return host, {disk: writes for x in configs for disk, writes in _disks(host, x).items()}

    def assert_unlocked(self, host: str, config: DomainConfig) -> None:
        """Check that a new domain on this host can lock its disks.

        Raises:
            DiskLocked: another process holds a conflicting lock.
        """
        if not self.enforcers:
            return
        wanted = _disks(host, config)
        for held in self._held(host):
            for disk, writes in wanted.items():
                if disk in held and (writes or held[disk]):
                    image = disk.rpartition(":")[2].replace("|", "/")
                    hint = f"Is another process using the image [{image}]?"
                    raise DiskLocked(image, f'Failed to get "write" lock\n{hint}')

    def _held(self, host: str) -> Iterator[dict[str, bool]]:
        """Yield the locks of every domain that has a process, running or not, and the stale locks of other hosts."""
        for each in self._store.hosts():
            for domain in self._store.domains(each):
                if domain.domid >= 0 and (not domain.is_frozen or self.reaches_storage(each)):
                    yield _disks(each, domain.config)
        yield from (held for holder, held in self.stale if holder != host)


def _disks(host: str, config: DomainConfig) -> dict[str, bool]:
    """Return the disks that a domain locks, and whether it writes to each.

    Most simulated VMs have no disks. Such a VM counts as having one on shared storage.
    """
    if not config.disks:
        return {f"{config.vm_uuid}.qcow2": True}
    files = (x for x in config.disks if x.source and x.rbd is None and not x.is_sharable)
    return {disk_key(host, disk): not (disk.read_only or disk.is_cdrom) for disk in files}
