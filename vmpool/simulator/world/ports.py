"""Connects the in-memory ports to simulated processes, and lets the checks observe them.

A message in transit survives the process that sent it. Its delivery runs in the receiving process.
"""

import asyncio
import random
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Hashable,
    Iterator,
    Mapping,
)
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from msgspec import structs

from host_agent.core.control.lease import PeerRequest, PeerResponse
from host_agent.shell.lease.loop import LEASE_REPLY
from host_agent.shell.lease.peers import PeerRequestHandler
from host_agent.shell.ports.hypervisor import HostDescription, HypervisorUnavailable
from host_agent.shell.ports.probes import Probe
from host_agent.shell.simulated.actions import guest_info
from host_agent.shell.simulated.fabric import ACTIVE_STATES, SimulatedFabric
from host_agent.shell.simulated.fabric_store import MemoryStore, SimulatedDomain
from host_agent.shell.simulated.hypervisor import Faults, SimulatedHypervisor
from host_agent.shell.simulated.machine import SimulatedMachine, SimulatedTimings
from shared.hardware.host_conditions import Failure
from shared.messaging.bus import Handler
from shared.process.event_loop import loop_time
from shared.protocol.codec import decode, encode
from shared.protocol.messages import (
    DomainConfig,
    DomainObservation,
    DomainState,
    GuestInfo,
    HostDependencies,
    LeaseGranted,
    MigrateDomain,
)
from shared.protocol.storage import CopyVtpm, StorageConfig
from shared.xenapi.errors import FailedToStartEmulator, OperationNotAllowed, VmMigrateFailed
from vmpool.simulator.memory.broker import LinkFaults, MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryService
from vmpool.simulator.memory.impairments import Component, Impairments
from vmpool.simulator.memory.peers import MemoryPeers, PeerNetwork
from vmpool.simulator.memory.servers import CUT, ReplicatedBroker
from vmpool.simulator.memory.stall import StorageStall
from vmpool.simulator.memory.streams import Client, matches
from vmpool.simulator.memory.vtpms import MemoryVtpms
from vmpool.simulator.memory.watchdog import MemoryWatchdog
from vmpool.simulator.world.daemon import ReceivedStart, SimulatedDaemon
from vmpool.simulator.world.guest_boots import GuestBoots
from vmpool.simulator.world.host_probes import host_probe
from vmpool.simulator.world.processes import WORLD, Process
from vmpool.simulator.world.virtual_time import OWNER

FENCE_REPEAT_INTERVAL_S: Final = 0.2
# The subject suffixes of requests between clients, which need no stream.
REQUEST_SUBJECTS: Final = (".lease", ".command", ".report", ".witness", ".request")
LEADER_KEY: Final = "leader"
# The hypervisor calls that read or write disks.
STORAGE_CALLS: Final = ("start", "suspend", "resume", "discard_image", "disk_job", "dump")
# The components without which no process of a guest can start.
START_COMPONENTS: Final = (
    Component.EMULATOR,
    Component.MEMORY,
    Component.PROCESSES,
    Component.SYSTEM_DISK,
)
# How long a call tries to reach a hypervisor that is down.
RECONNECT_TIMEOUT_S: Final = 1.0


class WorldBroker(ReplicatedBroker):
    """The simulated NATS cluster, with network partitions, stalls and hooks for the checks."""

    def __init__(self, randomness: random.Random) -> None:
        super().__init__(randomness)
        self.context = WORLD
        self.on_store: Callable[[str, bytes], None] = lambda _subject, _data: None
        self.on_commands: Callable[[str, bytes], None] = lambda _subject, _data: None
        self.on_key: Callable[[bytes], None] = lambda _value: None
        self.on_response: Callable[[str, str, bytes], None] = lambda _who, _subject, _data: None
        self.stalled: list[str] = []
        # For each host whose commands are being recorded, the functions that deliver them again.
        self.redeliveries: dict[str, list[Callable[[], None]]] = {}
        # The members of a partition reach only each other. The streams are outside all partitions.
        self.partitions: list[frozenset[str]] = []
        # The rate of each host clock that differs from the event loop's clock.
        self.clock_rates: dict[str, float] = {}

    def _faults(self, client: Client, subject: str) -> LinkFaults:
        if not (self.partitions or self.stalled):
            return super()._faults(client, subject)
        if self._is_partitioned(client) and not subject.endswith(REQUEST_SUBJECTS):
            return CUT
        # A stream without a leader does not respond.
        if any(matches(pattern, subject) for pattern in self.stalled):
            return replace(super()._faults(client, subject), is_cut_up=True)
        return super()._faults(client, subject)

    def _is_partitioned(self, client: Client) -> bool:
        return any(client.name in partition for partition in self.partitions)

    def are_connected(self, one: Client, other: Client) -> bool:
        if not super().are_connected(one, other):
            return False
        return all(
            (one.name in partition) == (other.name in partition) for partition in self.partitions
        )

    def put(self, bucket_key: tuple[str, str], value: bytes, *, revision: int) -> int:
        written = super().put(bucket_key, value, revision=revision)
        if bucket_key[1] == LEADER_KEY:
            self.on_key(value)
        return written

    def send_to_client(
        self, client: Client, subject: str, arrive: Callable[..., object], *args: object
    ) -> None:
        deliver = partial(super().send_to_client, client, subject, arrive, *args)
        if client.name in self.redeliveries and subject.endswith(".command"):
            self.redeliveries[client.name].append(deliver)
        deliver()

    def add_partition(self, partition: frozenset[str]) -> None:
        """Isolate the named clients from all other clients and from the streams."""
        self.partitions.append(partition)

    def remove_partition(self, partition: frozenset[str]) -> None:
        """End a network partition."""
        self.partitions.remove(partition)

    def on_message_stored(self, subject: str, data: bytes) -> None:
        self.on_store(subject, data)

    def on_request_sent(self, subject: str, data: bytes) -> None:
        if subject.endswith(".command"):
            self.on_commands(subject, data)


class ProcessBus(MemoryBus):
    """A NATS connection that dies with its simulated process."""

    def __init__(self, broker: WorldBroker, name: str, process: Process) -> None:
        super().__init__(broker, name)
        self.world = broker
        self.process = process
        self.arrivals = process.arrivals
        process.on_death.append(self.die)

    async def serve(self, subject: str, handler: Handler) -> MemoryService:
        def observed_handler(
            request_subject: str, data: bytes
        ) -> Awaitable[bytes | None] | bytes | None:
            answer = handler(request_subject, data)
            # Only synchronous responses are observed, which include all lease grants.
            if isinstance(answer, bytes):
                self.world.on_response(self.name, request_subject, answer)
            return answer

        return await super().serve(subject, observed_handler)

    async def request(self, subject: str, data: bytes, *, timeout_s: float) -> bytes:
        response = await super().request(subject, data, timeout_s=timeout_s)
        rate = self.world.clock_rates.get(self.name)
        return (
            _apply_clock_rate(response, rate) if rate and subject.endswith(".lease") else response
        )

    def die(self) -> None:
        """Disconnect without a clean close, as a killed process does."""
        self.is_closed = True
        if self in self.broker.clients:
            self.broker.clients.remove(self)
        self.broker.remove_responders(lambda server: server.client is self)


def _apply_clock_rate(response: bytes, rate: float) -> bytes:
    """Scale the durations in an encoded lease grant, to simulate a host clock at `rate`.

    Other responses are unchanged. Nothing else depends on the rate of a host's clock.
    """
    reply = decode(response, LEASE_REPLY)
    if isinstance(reply, LeaseGranted):
        reply = structs.replace(
            reply,
            lease_s=reply.lease_s / rate,
            fence_s=reply.fence_s / rate,
            extra_s=reply.extra_s / rate,
        )
    return encode(reply)


def _ignore_domain(host: str, domain: SimulatedDomain) -> None:
    del host, domain


class WatchedStore(MemoryStore):
    """The domains of all simulated hypervisors, with callbacks after each atomic change."""

    def __init__(self) -> None:
        super().__init__()
        self.on_changed: Callable[[list[str]], None] = lambda _vms: None
        self.on_started: Callable[[str, SimulatedDomain], None] = _ignore_domain
        self.on_built: Callable[[str, SimulatedDomain], None] = _ignore_domain
        self.on_ended: Callable[[str, SimulatedDomain], None] = _ignore_domain
        self.on_removed: Callable[[str, SimulatedDomain], None] = _ignore_domain
        self.on_frozen: Callable[[str, SimulatedDomain], None] = _ignore_domain
        self.on_thawed: Callable[[str, SimulatedDomain], None] = _ignore_domain
        self.on_restored: Callable[[str, SimulatedDomain], None] = _ignore_domain
        # The suspend image that was read last, its VM and the time. A domain that is resumed from
        # it is created at the same instant.
        self._last_read_image = ("", "", -1.0)
        # The names of the frozen hosts.
        self.frozen: list[str] = []
        self._depth = 0
        self._touched: dict[str, None] = {}
        # For each VM, the hosts that have a domain of it.
        self._hosts_by_vm: dict[str, tuple[str, ...]] = {}

    def has_power(self, host: str) -> bool:
        """Return whether the host is switched on, even if it is frozen."""
        return not super().is_dead(host)

    def is_dead(self, host: str) -> bool:
        """Return whether the host is unresponsive, because it has no power or is frozen."""
        return host in self.frozen or super().is_dead(host)

    def find(self, vm_uuid: str) -> list[tuple[str, SimulatedDomain]]:
        """Return a (host, domain) pair for each domain of the VM."""
        found = ((host, self.read(host, vm_uuid)) for host in self._hosts_by_vm.get(vm_uuid, ()))
        return [(host, domain) for host, domain in found if domain is not None]

    def _add_to_index(self, host: str, vm_uuid: str) -> None:
        known = self._hosts_by_vm.get(vm_uuid, ())
        if host not in known:
            self._hosts_by_vm[vm_uuid] = tuple(sorted((*known, host)))

    def _remove_from_index(self, host: str, vm_uuid: str) -> None:
        left = tuple(x for x in self._hosts_by_vm.pop(vm_uuid, ()) if x != host)
        if left:
            self._hosts_by_vm[vm_uuid] = left

    def thaw(self, host: str) -> None:
        """Mark a frozen host as running again, and report its domains to `on_changed`."""
        self.frozen.remove(host)
        self.on_changed([domain.config.vm_uuid for domain in self.domains(host)])

    @contextmanager
    def _atomic_change(self) -> Iterator[None]:
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            if not self._depth and self._touched:
                touched, self._touched = list(self._touched), {}
                self.on_changed(touched)

    def lock(self) -> AbstractContextManager[None]:
        return self._atomic_change()

    def write(self, host: str, domain: SimulatedDomain) -> None:
        before = self.read(host, domain.config.vm_uuid)
        is_same = before is not None and before.config.incarnation == domain.config.incarnation
        ran_before = before is not None and before.domid >= 0 and before.has_run and is_same
        # A domain that arrives by migration has a higher ID than one that is built on this host.
        is_built = domain.domid >= 0 and domain.domid % 1_000 == 0
        super().write(host, domain)
        self._add_to_index(host, domain.config.vm_uuid)
        self._touched[domain.config.vm_uuid] = None
        if is_built and not is_same:
            self.on_built(host, domain)
            image, vm_uuid, read_at = self._last_read_image
            is_restored = vm_uuid == domain.config.vm_uuid
            if is_restored and read_at == asyncio.get_running_loop().time():
                self.on_restored(image, domain)
        if is_built and domain.has_run and not ran_before:
            self.on_started(host, domain)
        was_active = before is not None and before.state in ACTIVE_STATES
        if was_active and domain.domid < 0:
            self.on_ended(host, domain)
        if before is not None and before.is_frozen != domain.is_frozen and domain.domid >= 0:
            (self.on_frozen if domain.is_frozen else self.on_thawed)(host, domain)

    def read_image(self, image: str) -> SimulatedDomain | None:
        """Return a suspend image, or None if it is missing.

        If a domain of the same VM is built at the same instant, it is reported to `on_restored` as
        resumed from this image.
        """
        found = super().read_image(image)
        if found is not None:
            self._last_read_image = (image, found.config.vm_uuid, asyncio.get_running_loop().time())
        return found

    def remove(self, host: str, vm_uuid: str) -> None:
        before = self.read(host, vm_uuid)
        super().remove(host, vm_uuid)
        self._remove_from_index(host, vm_uuid)
        if before is not None and before.state is DomainState.RUNNING and not before.comes_from:
            self.on_removed(host, before)
        self._touched[vm_uuid] = None

    def move(self, source: str, destination: str, vm_uuid: str) -> None:
        super().move(source, destination, vm_uuid)
        self._remove_from_index(source, vm_uuid)
        self._add_to_index(destination, vm_uuid)
        self._touched[vm_uuid] = None


@dataclass(frozen=True, slots=True)
class BadLink:
    """The temporary faults of one client's NATS link."""

    client: str
    faults: LinkFaults


class Links:
    """The active faults of all NATS links. Overlapping faults of one link are combined."""

    def __init__(self, broker: MemoryBroker) -> None:
        self._broker = broker
        self._bad: list[BadLink] = []
        self.outages = 0

    def add(self, bad: BadLink) -> None:
        self._bad.append(bad)
        self._apply(bad.client)

    def remove(self, bad: BadLink) -> None:
        self._bad.remove(bad)
        self._apply(bad.client)

    def _apply(self, client: str) -> None:
        active = [bad.faults for bad in self._bad if bad.client == client]
        self._broker.set_faults(
            LinkFaults(
                loss=max((x.loss for x in active), default=0.0),
                duplication=max((x.duplication for x in active), default=0.0),
                delay_s=max((x.delay_s for x in active), default=(0.0005, 0.003)),
                is_cut_up=any(x.is_cut_up for x in active),
                is_cut_down=any(x.is_cut_down for x in active),
            ),
            client=client,
        )

    def stop_broker(self) -> None:
        self.outages += 1
        self._broker.stop()

    def start_broker(self) -> None:
        self.outages -= 1
        if not self.outages:
            self._broker.start()


class ProcessPeers(MemoryPeers):
    """A `Peers` that responds only while its host's agent process is running."""

    def __init__(self, network: PeerNetwork, name: str, process: Process) -> None:
        super().__init__(network, name)
        self._process = process

    @asynccontextmanager
    async def serve(self, answer: PeerRequestHandler) -> AsyncIterator[None]:
        async def answer_in_process(question: PeerRequest) -> PeerResponse:
            answered: asyncio.Future[PeerResponse] = asyncio.get_running_loop().create_future()

            async def work() -> None:
                found = await answer(question)
                if not answered.done():
                    answered.set_result(found)

            self._process.spawn(work())
            return await answered

        async with super().serve(answer_in_process):
            yield


class WorldHypervisor(SimulatedHypervisor):
    """A simulated hypervisor whose calls can hang, or block on stalled storage.

    Its calls wait while `daemon` hangs. `impairments` holds the broken components of each host.
    `description` is that of a real host, which this one then reports, or None.
    """

    def __init__(
        self,
        fabric: SimulatedFabric,
        host_name: str,
        *,
        daemon: SimulatedDaemon,
        impairments: Mapping[str, Impairments],
        stall: StorageStall,
        timings: SimulatedTimings,
        machine: SimulatedMachine,
        faults: Faults,
        description: HostDescription | None,
        boots: GuestBoots,
        vtpms: MemoryVtpms,
    ) -> None:
        super().__init__(fabric, host_name, timings=timings, machine=machine, faults=faults)
        self._daemon, self.starts.first_daemon = daemon, daemon.generation
        self._impairments, self._own = impairments, impairments[host_name]
        self._stall = stall
        # The VM UUIDs and incarnations of the guests without disks that are starting.
        self._diskless: set[tuple[str, int]] = set()
        self._description = description
        self._boots, self._vtpms = boots, vtpms
        if description is not None:
            self._connected |= {network.bridge: network for network in description.networks}

    def probes(self, dependencies: HostDependencies) -> list[Probe]:
        return [*super().probes(dependencies), host_probe(self._own, dependencies)]

    def _start_domain(self, config: DomainConfig, state: DomainState) -> SimulatedDomain | None:
        known = self._fabric.get(self._host, config.vm_uuid)
        is_repeated = known is not None and known.domid >= 0
        if not is_repeated and (broken := _obstacle(self._own, config, Failure.FAILS)):
            raise FailedToStartEmulator(config.vm_uuid, "qemu", f"the simulated {broken} is broken")
        return super()._start_domain(config, state)

    def _assert_destination_ready(
        self, domain: SimulatedDomain, target: str, destination: MigrateDomain
    ) -> None:
        """Refuse a destination that cannot start the guest. A hang counts as a timeout."""
        impairments = self._impairments[target]
        if broken := _obstacle(impairments, domain.config, Failure.FAILS, Failure.HANGS):
            reason = f"the destination's simulated {broken} is broken"
            raise VmMigrateFailed(domain.config.vm_uuid, self._host, target, reason)

    async def describe(self) -> HostDescription:
        simulated = await super().describe()
        if self._description is None:
            return simulated
        return replace(
            self._description,
            memory_free=simulated.memory_free,
            boot_id=simulated.boot_id,
            networks=tuple(self._connected.values()),
        )

    async def start(self, config: DomainConfig, *, paused: bool) -> DomainObservation:
        await self._own.wait((Component.BRIDGE,) if config.nics else ())
        if not config.disks:
            self._diskless.add((config.vm_uuid, config.incarnation))
        try:
            self._vtpms.stores[self._host].latest(config.vm_uuid, has_state=config.has_vtpm_state)
        except OSError as error:
            raise OperationNotAllowed(str(error)) from error
        observation = await super().start(config, paused=paused)
        self._boots.record_start(self._host, config)
        return observation

    async def copy_vtpm(self, copy: CopyVtpm) -> None:
        await super().copy_vtpm(copy)
        self._vtpms.stores[self._host].copy(copy)

    async def discard_vtpm(
        self, vm_uuid: str, storage: StorageConfig | None = None, *, is_copy: bool = False
    ) -> None:
        await super().discard_vtpm(vm_uuid, storage, is_copy=is_copy)
        self._vtpms.stores[self._host].remove(vm_uuid)

    async def store_incoming_vtpm(
        self, vm_uuid: str, incarnation: int, storage: StorageConfig | None
    ) -> DomainObservation | None:
        if seen := await super().store_incoming_vtpm(vm_uuid, incarnation, storage):
            self._vtpms.save(self._host, vm_uuid, incarnation)
        return seen

    async def settle_incoming(
        self, vm_uuid: str, incarnation: int, vtpm_storage: StorageConfig | None = None
    ) -> DomainObservation | None:
        if seen := await super().settle_incoming(vm_uuid, incarnation, vtpm_storage):
            self._vtpms.save(self._host, vm_uuid, incarnation)
        return seen

    async def query_guest_agent(self, vm_uuid: str, incarnation: int) -> GuestInfo | None:
        info = await super().query_guest_agent(vm_uuid, incarnation)
        if vm_uuid not in self._boots.agent_delays_s:
            return info
        if not self._boots.has_running_agent(vm_uuid, incarnation):
            return None
        return guest_info(self._fabric.get(self._host, vm_uuid), incarnation, has_agent=True)

    async def _request_start(
        self, name: str, guest: tuple[str, int], create: Callable[[], SimulatedDomain | None]
    ) -> DomainObservation:
        """Send a start to the daemon, which executes it even if it hangs and the caller gives up."""
        daemon, caller, is_cancelled = self._daemon, OWNER.get(), False

        def run_if_abandoned() -> None:
            is_abandoned = is_cancelled or (isinstance(caller, Process) and caller.is_dead)
            if is_abandoned and not self._fabric.is_dead(self._host):
                create()

        is_diskless = guest in self._diskless
        self._diskless.discard(guest)
        await self._wait_for_dependencies(name, is_diskless=is_diskless)
        await daemon.wait_until_responsive()
        generation, due_at = daemon.generation, loop_time() + self._timings.start_s
        record_response = self.starts.announce(*guest, generation)
        daemon.receive(ReceivedStart(due_at=due_at, run_if_abandoned=run_if_abandoned))
        try:
            await super()._simulate_call(name, duration_s=self._timings.start_s)
            await daemon.wait_until_responsive()
        except asyncio.CancelledError:
            is_cancelled = True
            raise
        except Exception:
            record_response()
            raise
        self._assert_alive()
        if daemon.generation != generation:
            raise HypervisorUnavailable("the daemon was restarted")
        record_response()
        return self._respond(name, create())

    async def _wait_for_changes(self) -> list[str]:
        changed = await super()._wait_for_changes()
        await self._daemon.wait_until_responsive()
        return changed

    def _exited_daemons(self) -> Collection[Hashable]:
        return range(self._daemon.generation)

    async def _simulate_call(self, name: str, *, duration_s: float = 0.0) -> None:
        await self._wait_for_dependencies(name)
        await super()._simulate_call(name, duration_s=duration_s)

    async def _wait_for_dependencies(self, name: str, *, is_diskless: bool = False) -> None:
        await self._daemon.wait_until_responsive()
        if self._own.active:
            if self._own.has(Component.HYPERVISOR, Failure.FAILS):
                await asyncio.sleep(RECONNECT_TIMEOUT_S)
                raise HypervisorUnavailable(f"the simulated hypervisor of {self._host} is down")
            await self._own.wait(START_COMPONENTS if name in {"start", "resume"} else ())
        # A stall delays every start, but an impaired SR affects only the guests that use it.
        is_spared = is_diskless and self._own.has(Component.STORAGE, Failure.HANGS)
        if name in STORAGE_CALLS and not is_spared:
            await self._stall.wait()


def _obstacle(impairments: Impairments, config: DomainConfig, *failures: Failure) -> str:
    """Return a component that the domain needs and that has one of the failures, or ""."""
    for component, failure, _ in impairments.active:
        is_needed = {
            Component.HYPERVISOR: True,
            Component.STORAGE: bool(config.disks) and failure is not Failure.FULL,
            Component.BRIDGE: bool(config.nics),
        }.get(component, component in START_COMPONENTS)
        if is_needed and (failure in failures or failure is Failure.FULL):
            return component
    return ""


class WorldWatchdog(MemoryWatchdog):
    """A watchdog that survives its agent, and can be paused with its host.

    Like the real one, it stops guests repeatedly until it gets a new deadline.
    """

    def __init__(self, hypervisor: SimulatedHypervisor) -> None:
        super().__init__(hypervisor)
        self.context = WORLD
        self._is_stopped = self._is_due = False

    def pause(self) -> None:
        """Pause the watchdog, because its host is frozen."""
        self._is_stopped = True

    def resume(self) -> None:
        """Resume the watchdog. It fires immediately if its deadline passed during the pause."""
        self._is_stopped = False
        if self._is_due:
            self._is_due = False
            self._fire()

    def _fire(self) -> None:
        if self._is_stopped:
            self._is_due = True
            return
        super()._fire()
        self._fire_at(asyncio.get_running_loop().time() + FENCE_REPEAT_INTERVAL_S)
