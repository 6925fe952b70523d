"""Simulates QEMU's image locks on shared storage, including stale locks of failed hosts.

Locks are enforced only when a test or a fault enables them. Ceph and LVM have no such locks, and a
lock would hide a split brain that the simulator's checks must find.
"""

from collections.abc import Callable, Iterator

from host_agent.shell.simulated.fabric_store import FabricStore
from host_agent.shell.simulated.storage import disk_key
from shared.protocol.messages import DomainConfig
from shared.xenapi.errors import DiskLocked

# A host's name and its locks, which map each disk to whether the lock is for writing.
HostLocks = tuple[str, dict[str, bool]]


class SimulatedLocks:
    """The image locks of one fabric.

    Attributes:
        enforcers: Locks are enforced while this count is positive.
        stale: Locks that have outlived their domains. They block every host except their holder.
        reaches_storage: Whether a host can reach the storage. Only then do its frozen guests retain
            their locks.
    """

    def __init__(self, store: FabricStore) -> None:
        self._store = store
        self.enforcers = 0
        self.stale: list[HostLocks] = []
        self.reaches_storage: Callable[[str], bool] = lambda _host: True

    def locks_of(self, host: str) -> HostLocks:
        """Return the host's name, and the locks that all domains defined on it would hold."""
        configs = (domain.config for domain in self._store.domains(host))
        return host, {
            disk: writes for x in configs for disk, writes in _locked_disks(host, x).items()
        }

    def assert_unlocked(self, host: str, config: DomainConfig) -> None:
        """Check that a new domain on this host can lock its disks.

        The check is skipped while `enforcers` is 0.

        Raises:
            DiskLocked: another process holds a conflicting lock.
        """
        if not self.enforcers:
            return
        wanted = _locked_disks(host, config)
        for held in self._held_locks(host):
            for disk, writes in wanted.items():
                if disk in held and (writes or held[disk]):
                    image = disk.rpartition(":")[2].replace("|", "/")
                    hint = f"Is another process using the image [{image}]?"
                    raise DiskLocked(image, f'Failed to get "write" lock\n{hint}')

    def _held_locks(self, host: str) -> Iterator[dict[str, bool]]:
        """Yield the locks of every domain that has a process, and other hosts' stale locks.

        A frozen domain is skipped if its host cannot reach the storage.
        """
        for each in self._store.hosts():
            for domain in self._store.domains(each):
                if domain.domid >= 0 and (not domain.is_frozen or self.reaches_storage(each)):
                    yield _locked_disks(each, domain.config)
        yield from (held for holder, held in self.stale if holder != host)


def _locked_disks(host: str, config: DomainConfig) -> dict[str, bool]:
    """Return the disks that a domain locks, and whether it writes to each.

    Most simulated VMs have no disks. Such a VM counts as having one on shared storage. Network
    disks, sharable disks and empty drives are not locked.
    """
    if not config.disks:
        return {f"{config.vm_uuid}.qcow2": True}
    files = (x for x in config.disks if x.source and x.network_access is None and not x.is_sharable)
    return {disk_key(host, disk): not (disk.read_only or disk.is_cdrom) for disk in files}
