"""Opens the RBD images of the simulated guests, and checks their fencing (I42, I46).

Every guest process has one client for each writable disk in Ceph. Half of the clients write, and thus
own the lock. The others are idle, so only the event log can know their clients once
their host is silent. The checks read the domains and the blocklist, and use none of the pool's rules.

A violation is reported when a stale write becomes possible, whether or not the old guest wakes up.
"""

from typing import Final, NamedTuple

from host_agent.shell.simulated.fabric_store import SimulatedDomain
from shared.protocol.messages import DomainConfig, DomainState
from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.san import ONLY_DEAD_ARE_FENCED
from vmpool.simulator.memory.ceph import RbdClient
from vmpool.simulator.world.cluster import Cluster

CLIENTS_ARE_BLOCKLISTED: Final = "46 Old RBD clients are blocklisted before a guest runs"
# The shortest remaining lifetime that counts as permanent. No simulation lasts that long.
_PERMANENT_S: Final = 400 * 86_400


class _Opening(NamedTuple):
    """An image that one guest process has open."""

    host: str
    incarnation: int
    image: str


class CephChecks:
    """Checks I42 and I46 in one cluster, and reports violations to its `Checks`."""

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster, self._checks, self._ceph = cluster, checks, cluster.ceph
        # By VM UUID.
        self._clients: dict[str, dict[_Opening, RbdClient]] = {}
        # The clients whose guests have run, and may have requests in flight.
        self._writers: dict[RbdClient, str] = {}
        # The target of the last mirror, by VM UUID.
        self._mirrors: dict[str, _Opening] = {}
        if not self._ceph.is_used:
            return
        self._next_on_changed, cluster.store.on_changed = cluster.store.on_changed, self._on_changed
        stalls = {host.name: host.storage_stall for host in cluster.hosts}
        self._ceph.is_silent = lambda host: host in cluster.store.frozen or stalls[host].is_active
        self._ceph.on_blocklisted, self._ceph.on_mirror = self._on_blocklisted, self._on_mirror

    def _on_mirror(self, host: str, config: DomainConfig, image: str) -> None:
        self._mirrors[config.vm_uuid] = _Opening(host, config.incarnation, image)
        self._open_images(config.vm_uuid)

    def _on_changed(self, vms: list[str]) -> None:
        self._next_on_changed(vms)
        for vm_uuid in vms:
            self._open_images(vm_uuid)
            self._check_lifetimes()

    def _open_images(self, vm_uuid: str) -> None:
        """Make the VM's clients match its processes, and check those that begin to write."""
        wanted, mirror = dict[_Opening, bool](), self._mirrors.pop(vm_uuid, None)
        for host, domain in self._cluster.store.find(vm_uuid):
            process = host, domain.config.incarnation
            is_running = domain.state is DomainState.RUNNING and not domain.comes_from
            wanted |= {_Opening(*process, image): is_running for image in _images_of(domain)}
            is_mirroring = mirror is not None and mirror[:2] == process and domain.domid >= 0
            if mirror and mirror.image and is_mirroring and mirror not in wanted:
                wanted[mirror], self._mirrors[vm_uuid] = False, mirror
        clients = self._clients.setdefault(vm_uuid, {})
        for opening in [x for x in clients if x not in wanted]:
            self._writers.pop(clients[opening], None)
            self._ceph.close(clients.pop(opening))
        for opening, is_running in wanted.items():
            if opening not in clients:
                clients[opening] = self._ceph.open(opening.host, opening.image)
            if is_running and clients[opening] not in self._writers:
                self._begin_writing(clients[opening], vm_uuid)

    def _begin_writing(self, client: RbdClient, vm_uuid: str) -> None:
        self._checks.log(f"ceph: {client.address} on {client.host} may write to {client.image}")
        for other in self._writers:
            if other.image == client.image and not self._ceph.rejects(other.address):
                text = f"{client.host} writes to {client.image}, but {other.host} still can"
                self._checks.fail(CLIENTS_ARE_BLOCKLISTED, text)
        self._writers[client] = vm_uuid
        if int(client.address.rpartition("/")[2]) % 2 == 0:
            self._ceph.write(client)

    def _on_blocklisted(self, address: str) -> None:
        """Check that the victim is not a guest that the pool still considers as running (I42)."""
        self._checks.log(f"ceph: {address} is blocklisted")
        pool = self._checks.pool
        for vm_uuid, clients in self._clients.items():
            vm = next((x for x in pool.vms.values() if x.uuid == vm_uuid), None)
            for opening in (x for x, client in clients.items() if client.address == address):
                self._checks.observer.count(Situation.CLIENT_BLOCKLISTED, opening.host)
                host = pool.hosts.get(vm.resident_on) if vm else None
                is_there = host is not None and host.name_label == opening.host
                if vm and is_there and vm.incarnation == opening.incarnation:
                    text = f"the guest of {vm_uuid} is blocklisted, but runs on {opening.host}"
                    self._checks.fail(ONLY_DEAD_ARE_FENCED, text)
        self._check_lifetimes()

    def _check_lifetimes(self) -> None:
        """Check that the entry of a client that exists does not expire (I46)."""
        for client in self._writers:
            if 0 < self._ceph.remaining_s(client.address) < _PERMANENT_S:
                text = f"the entry of {client.address} expires, but {client.host} has that client"
                self._checks.fail(CLIENTS_ARE_BLOCKLISTED, text)

    def recovery_problems(self) -> list[str]:
        """Describe the guests that Ceph rejects, and the differences between clients and the log."""
        records = [x for each in self._checks.pool.sr_access.values() for x in each if x.is_in_ceph]
        recorded = {client for x in records for each in x.clients.values() for client in each}
        images = {client.image for client in self._ceph.clients}
        return [
            *(
                f"{x.address} is blocklisted"
                for x in self._writers
                if self._ceph.rejects(x.address)
            ),
            *(f"{x.address} is not recorded" for x in self._writers if x.address not in recorded),
            *(
                f"{name} is not released"
                for x in records
                for name in x.volumes
                if name not in images
            ),
        ]


def _images_of(domain: SimulatedDomain) -> list[str]:
    """Return the RBD images that the domain's process has open for writing."""
    disks = (x for x in domain.config.disks if not (x.read_only or x.is_cdrom or x.is_sharable))
    return [x.location for x in disks if x.network_access and domain.domid >= 0]
