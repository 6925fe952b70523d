"""Checks the individual guarantees that hosts and masters rely on (I12 to I16).

Split brain occurs only if several guarantees fail at the same time, which happens in about one seed
in a thousand. A single broken guarantee is detected within a few seeds, before it does any harm.

The checks observe the messages, the stored data and the running guests. Of an agent's internal
state they read only its view of its lease.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from host_agent.core.control.journal_state import (
    JOURNAL_CHANGE,
    CommandStarted,
    IncarnationSeen,
    TermSeen,
)
from host_agent.core.control.lease import LeaseGuard, Valid
from host_agent.shell.lease.loop import read_reply
from host_agent.shell.simulated.fabric import ACTIVE_STATES
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from pool_master.core.log import events as ev
from pool_master.core.log.halt_causes import HaltCause
from pool_master.core.rules.domains import HALT_CAUSES
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.shell.election.leadership import decode_leader_key
from shared.messaging.topics import host_of
from shared.protocol.codec import decode
from shared.protocol.messages import (
    CommandBatch,
    DestroyDomain,
    DomainChange,
    ForgetDomain,
    HostCommand,
    KillDomainWithoutPaths,
    LeaseGranted,
    RestartDomain,
    ShutdownDomain,
    SuspendDomain,
)
from vmpool.simulator.checks.log_checks import NO_SPLIT_BRAIN
from vmpool.simulator.memory.streams import Stream, matches
from vmpool.simulator.world.cluster import Cluster, Host

FENCED_BEFORE_DEAD: Final = "12 A host is fenced before it is declared dead"
NO_STOP_WITHOUT_CAUSE: Final = "13 Guests are not stopped without cause"
JOURNALED_FIRST: Final = "14 Commands are journaled before execution"
PUBLISHED_ONCE: Final = "15 Events are published exactly once"
ACCURATE_STOP_REASON: Final = "16 The reason for a stop is accurate"

STOP_ACTIONS: Final = (
    *(DestroyDomain, KillDomainWithoutPaths, ShutdownDomain),
    *(ForgetDomain, SuspendDomain, RestartDomain),
)
# With a slower disk flush, a peer's response arrives too late.
FLUSH_S_MAX: Final = 0.1
# Hosts query their peers every half second. A host must have received the responses of peers that
# have been reachable for REACHABLE_PERIOD_S and without a renewed lease for LEASELESS_PERIOD_S.
REACHABLE_PERIOD_S: Final = 2.0
LEASELESS_PERIOD_S: Final = 0.75
# The number of published events that are stored in full. Only the newest ones are ever read.
FULL_EVENTS_MAX: Final = 1_000
# The factor by which clock drift may lengthen a master's time limits.
CLOCK_DRIFT_FACTOR: Final = 1.02
# Slightly less than the two minutes for which the stream detects duplicates.
DEDUPLICATION_WINDOW_S: Final = 110.0


def is_executing(domain: SimulatedDomain) -> bool:
    """Return whether a guest may write to its disks.

    That is the case if its vCPUs run, or may run without a further decision by the agent.
    """
    return (
        domain.state in ACTIVE_STATES
        and not domain.comes_from
        and not domain.is_frozen
        # After an interrupted hand-over, the guest is paused until the agent decides.
        and not domain.is_undecided
        # A guest that was started paused and never resumed has written nothing.
        and domain.has_run
    )


@dataclass(slots=True)
class _JournalContent:
    """The flushed content of a host's command journal. `read` counts the changes read."""

    read: int = 0
    term: int = 0
    begun: set[str] = field(default_factory=set)
    incarnations: dict[str, int] = field(default_factory=dict)


class Contracts:
    """Checks I12 to I16 in one cluster. `fail(invariant, text)` receives the violations."""

    def __init__(self, cluster: Cluster, pool: Pool, fail: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._pool = pool
        self._fail = fail
        self._hosts = {host.name: host for host in cluster.hosts}
        self._names = {host.uuid: host.name for host in cluster.hosts}
        self._masters = {node.name: node for node in cluster.masters}
        self._granted_at: dict[str, float] = {}
        self._key_confirmed_at: dict[str, float] = {}
        self._commands: dict[str, HostCommand] = {}
        self._start_commands: dict[tuple[str, str, int], dict[str, None]] = {}
        self._stop_commands: dict[tuple[str, str], dict[int, None]] = {}
        # The newest incarnation that a restart has named, by host and VM.
        self._restarted: dict[tuple[str, str], int] = {}
        self._journals = {host.name: _JournalContent() for host in cluster.hosts}
        self._reachable_since: dict[str, float] = {}
        self._leaseless_since: dict[str, float] = {}
        # The start of the newest lease that each host has received.
        self._leased_at: dict[str, float] = {}
        self._published: dict[int, tuple[int, bytes, float]] = {}
        # The host's epoch when it froze a guest, by host and VM.
        self._frozen_guests: dict[tuple[str, str], int] = {}
        self._stop_reasons: dict[tuple[str, int], DomainChange] = {}
        # The host, VM and incarnation of each operation that its host has reported as failed.
        self._failed: set[tuple[str, str, int]] = set()
        # Receives the host and the VM's uuid when a host that was not declared dead stops a guest.
        self.on_self_fenced: Callable[[str, str], None] = lambda _host, _vm_uuid: None
        cluster.broker.on_key = self._on_leader_key
        cluster.broker.on_response = self._on_response
        cluster.network.on_lost = self._on_peer_request_lost
        cluster.store.on_built = self._on_domain_built
        cluster.store.on_ended = self._on_domain_ended
        cluster.store.on_frozen = self._on_domain_frozen
        cluster.store.on_thawed = self._on_domain_thawed
        cluster.store.on_removed = self._on_domain_removed
        for host in cluster.hosts:
            host.disk.on_flushed = lambda host=host: self._read_journal(host)  # type: ignore[misc]

    @property
    def _now(self) -> float:
        return self._cluster.loop.time()

    def rewind(self, pool: Pool) -> None:
        """Continue with the state of a restored pool, whose stream of published events is empty."""
        self._pool = pool
        self._published.clear()

    # --- leases

    def _on_leader_key(self, value: bytes) -> None:
        """Record the current time as the last at which the holder of the leader key confirmed it.

        `value` is the encoded key, which its holder has just written or read. A released key is
        ignored.
        """
        key = decode_leader_key(value)
        if key is not None and not key.released:
            self._key_confirmed_at[key.process] = self._now

    def _on_response(self, master: str, subject: str, data: bytes) -> None:
        """If a master's response is a lease grant, record it and check the master's authority.

        The master must have held the leader key within the last `authority_s` seconds.
        """
        if not subject.endswith(".lease") or not isinstance(read_reply(data), LeaseGranted):
            return
        now = self._granted_at[host_of(subject)] = self._now
        confirmed_at = self._key_confirmed_at.get(
            f"{master} life {self._masters[master].start_count}", 0.0
        )
        if now > confirmed_at + self._cluster.lease_times.authority_s * CLOCK_DRIFT_FACTOR:
            text = f"{master} grants a lease {now - confirmed_at:.1f} s after it last held the leader key"
            self._fail(FENCED_BEFORE_DEAD, text)

    def poll(self) -> None:
        """Record each host's reachability and lease state, and check the end of its lease (I12).

        It is a violation if a host counts its lease from a time after the leader's last grant.
        """
        now = self._now
        for host in self._cluster.hosts:
            guard = _guard_of(host)
            is_reachable = self._is_reachable(host) and guard is not None
            _track_since(self._reachable_since, host.name, now, is_true=is_reachable)
            is_leaseless = guard is not None and not isinstance(guard.status(now), Valid)
            _track_since(self._leaseless_since, host.name, now, is_true=is_leaseless)
            if guard is not None and now < guard.valid_until:
                self._leased_at[host.name] = guard.valid_until - guard.lease_s
            granted = self._granted_at.get(host.uuid, 0.0)
            if guard is not None and guard.valid_until > granted + guard.lease_s + 1e-9:
                late_s = guard.valid_until - guard.lease_s - granted
                self._fail(
                    FENCED_BEFORE_DEAD,
                    f"{host.name} counts its lease from {late_s:.4f} s after the grant",
                )

    def _on_peer_request_lost(self, requester: str, responder: str) -> None:
        """Record that both hosts were unreachable, even if that ends before the next `poll`."""
        self._reachable_since.pop(requester, None)
        self._reachable_since.pop(responder, None)

    def _is_reachable(self, host: Host) -> bool:
        """Return whether a host can query its peers and respond to them in time."""
        process = host.process
        return (
            process is not None
            and not process.is_dead
            and not process.is_stopped
            and host.name not in self._cluster.isolated_peers
            and not self._cluster.broker.partitions
            and not self._cluster.cut_paths
            and max(host.disk.flush_s, host.disk.current_flush_s) < FLUSH_S_MAX
            and not host.disk.full_faults
        )

    def on_event(self, recorded: ev.RecordedEvent) -> None:
        """Check that a host's death by lease expiry (I12) or a VM's stop reason (I16) is correct.

        Call this before the event is applied to the pool state. Other events are ignored.
        """
        match recorded.event:
            case ev.HostDeclaredDead() as lost if lost.silence_us is not None:
                self._check_host_loss(lost)
            case ev.VmHalted(vm=vm, cause=cause) if vm in self._pool.vms:
                self._check_stop_reason(self._pool.vms[vm], cause)
            case ev.TaskFailed(task=task) if recorded.actor.kind is ev.ActorKind.HOST:
                self._record_failure(self._pool.operations.get(task))
            case _:
                pass

    def _record_failure(self, operation: object) -> None:
        if isinstance(operation, Operation) and (vm := self._pool.vms.get(operation.vm)):
            host = self._pool.hosts.get(operation.host)
            if host is not None and vm.incarnation < operation.incarnation:
                self._failed.add((self._names.get(host.uuid, ""), vm.uuid, operation.incarnation))

    def _check_stop_reason(self, vm: Vm, cause: HaltCause) -> None:
        """Check that the logged `cause` of a VM's stop matches how its guest stopped (I16).

        Nothing is checked if the cause is not one of HALT_CAUSES, or if no stop was observed.
        """
        end = self._stop_reasons.get((vm.uuid, vm.incarnation))
        if cause in HALT_CAUSES.values() and end is not None and cause != HALT_CAUSES.get(end):
            self._fail(
                ACCURATE_STOP_REASON,
                f"{vm.uuid}: the logged stop reason is {cause}, but the actual reason was {end}",
            )

    def _check_host_loss(self, lost: ev.HostDeclaredDead) -> None:
        """Check that a host that is declared dead runs no guest that another host may start.

        The event's `survivors` are exempt, and so is a host that is frozen as a whole.
        """
        name = self._names.get(self._pool.hosts[lost.host].uuid, "")
        store = self._cluster.store
        # These guests are not bound to the lease, so the pool does not restart them elsewhere.
        unbound = [self._pool.vms[ref].uuid for ref in lost.survivors]
        running = (x.config.vm_uuid for x in store.domains(name) if is_executing(x))
        guests = [vm_uuid for vm_uuid in running if vm_uuid not in unbound]
        if name in store.frozen:
            return  # The guests are frozen, and the watchdog runs before they resume.
        # In failsafe mode the guests may run longer, because all peers have promised to start
        # nothing.
        others = [host for host in self._cluster.hosts if host.name != name]
        starters = [host.name for host in others if self._may_start(host)]
        if guests and starters:
            self._fail(
                FENCED_BEFORE_DEAD,
                f"{name} is declared dead, but runs {guests}, which {starters} may start",
            )

    def _may_start(self, host: Host) -> bool:
        guard = _guard_of(host)
        return guard is not None and guard.may_start(self._now)

    # --- kills

    def _on_domain_ended(self, name: str, domain: SimulatedDomain) -> None:
        """Record how a guest on the host `name` stopped, and check the cause of a fencing kill.

        The kill of a frozen guest is not checked, because its freeze was.
        """
        self._stop_reasons[domain.config.vm_uuid, domain.config.incarnation] = domain.last_change
        was_frozen = self._frozen_guests.pop((name, domain.config.vm_uuid), None) is not None
        if domain.last_change is DomainChange.FENCED and not was_frozen:
            self._check_self_fencing(name, domain)

    def _on_domain_frozen(self, name: str, domain: SimulatedDomain) -> None:
        agent = self._hosts[name].agent
        host_epoch = -1 if agent is None else agent.lease.host_epoch()
        self._frozen_guests[name, domain.config.vm_uuid] = host_epoch
        self._check_self_fencing(name, domain)

    def _on_domain_thawed(self, name: str, domain: SimulatedDomain) -> None:
        """Check that a guest is thawed only with a lease, on a host not declared dead since."""
        host, guest = self._hosts[name], f"{domain.config.vm_uuid} on {name}"
        host_epoch = self._frozen_guests.pop((name, domain.config.vm_uuid))
        known = self._pool.host_of_uuid(host.uuid)
        if known is None or known.lost_count > host_epoch:
            self._fail(
                FENCED_BEFORE_DEAD, f"{guest} is thawed, although the host was declared dead"
            )
        if (
            self._now
            > self._granted_at.get(host.uuid, 0.0)
            + self._cluster.lease_times.lease_s * CLOCK_DRIFT_FACTOR
        ):
            self._fail(FENCED_BEFORE_DEAD, f"{guest} is thawed without a valid lease")

    def _check_self_fencing(self, name: str, domain: SimulatedDomain) -> None:
        """Check that the host `name` had cause to freeze or kill this running guest (I13).

        It is a violation if the guest is exempt from self-fencing, if the host may still run
        guests, or if its peers should have extended its lease. Nothing is checked for a host that
        has no agent, is not in the pool or was declared dead. Otherwise, `on_self_fenced` is also
        called if the host was granted a lease since its boot.
        """
        host = self._hosts[name]
        if host.agent is None:
            return
        guard, now = host.agent.lease.guard, self._now
        known = self._pool.host_of_uuid(host.uuid)
        if known is None or known.lost_count > guard.host_epoch:
            return  # The host has been declared dead, so its guests may run elsewhere.
        # A real host admits a migration only with a lease, but its `MigrationProxy` is not
        # simulated.
        if self._granted_at.get(host.uuid, 0.0) >= host.booted_at:
            self.on_self_fenced(name, domain.config.vm_uuid)
        guest = f"{domain.config.vm_uuid} on {name}"
        if domain.config.vm_uuid in guard.unbound:
            self._fail(
                NO_STOP_WITHOUT_CAUSE,
                f"{guest} is stopped, although the pool would not restart it elsewhere",
            )
        if now < guard.run_until:
            self._fail(
                NO_STOP_WITHOUT_CAUSE, f"{guest} is stopped {guard.run_until - now:.2f} s too early"
            )
        if self._had_peer_promises(name, guard) and not self._arrived_before_lease(host, domain):
            self._fail(
                NO_STOP_WITHOUT_CAUSE,
                f"{guest} is stopped, although all peers have been reachable and without a lease",
            )

    def _arrived_before_lease(self, host: Host, domain: SimulatedDomain) -> bool:
        """Return whether the domain has never run on a host that has had no lease since its boot.

        Only a migration that no `MigrationProxy` guards creates such a domain. The host asks for no
        promises before its first lease, because they would block its peers' starts.
        """
        return not domain.has_run and self._leased_at.get(host.name, -math.inf) < host.booted_at

    def _had_peer_promises(self, name: str, guard: LeaseGuard) -> bool:
        """Return whether the host `name` should have obtained a lease extension from its peers.

        That is the case if all peers had been reachable and without a lease for long enough before
        the host's fencing deadline. The result is False for a host without peers.
        """
        at = min(self._now, guard.fence_at)
        others = [self._names.get(uuid, "") for uuid in guard.others or ()]
        reachable = (self._reachable_since.get(x, self._now) for x in (name, *others))
        leaseless = (self._leaseless_since.get(x, self._now) for x in others)
        were_reachable = all(at - since > REACHABLE_PERIOD_S for since in reachable)
        return bool(others) and were_reachable and at - max(leaseless) > LEASELESS_PERIOD_S

    def _on_domain_removed(self, name: str, domain: SimulatedDomain) -> None:
        """Check that a running domain was removed only by a command for its incarnation."""
        vm_uuid, incarnation = domain.config.vm_uuid, domain.config.incarnation
        is_replaced = incarnation < self._restarted.get((name, vm_uuid), 0)
        if not is_replaced and incarnation not in self._stop_commands.get((name, vm_uuid), {}):
            text = f"{vm_uuid} of incarnation {incarnation} on {name} is destroyed without a command for it"
            self._fail(NO_STOP_WITHOUT_CAUSE, text)

    # --- commands

    def on_stored(self, subject: str, data: bytes) -> None:
        """If a stored NATS message is a published event, check that it is not a duplicate (I15)."""
        if matches(self._cluster.topics.all_events, subject):
            self._check_published(data)

    def on_commands(self, subject: str, data: bytes) -> None:
        """Record a batch of commands that is sent to a host."""
        name = self._names.get(host_of(subject), "")
        for command in decode(data, CommandBatch).commands:
            self._record_command(name, command)

    def _record_command(self, name: str, command: HostCommand) -> None:
        """Record a command for the host `name`, with the incarnations that it starts or stops."""
        known = self._commands.get(command.command_id)
        if known is None or command.term > known.term:
            self._commands[command.command_id] = command
        if command.action.starts_guest:
            key = name, command.vm_uuid, command.incarnation
            self._start_commands.setdefault(key, {})[command.command_id] = None
        if isinstance(command.action, STOP_ACTIONS):
            named = self._stop_commands.setdefault((name, command.vm_uuid), {})
            named[command.incarnation] = None
            if isinstance(command.action, RestartDomain):
                # A restart also stops all older incarnations.
                guest = name, command.vm_uuid
                self._restarted[guest] = max(self._restarted.get(guest, 0), command.incarnation)

    def _read_journal(self, host: Host) -> None:
        """Read the newly flushed changes of a host's command journal.

        Each command that was begun is checked for an old term or an old incarnation.
        """
        journal = self._journals[host.name]
        for data in host.disk.changes[journal.read :]:
            match decode(data, JOURNAL_CHANGE):
                case CommandStarted(command_id=command_id):
                    self._check_begun(host.name, journal, self._commands.get(command_id))
                    journal.begun.add(command_id)
                case TermSeen(term=term):
                    journal.term = max(journal.term, term)
                case IncarnationSeen(vm_uuid=vm_uuid, incarnation=incarnation):
                    journal.incarnations[vm_uuid] = incarnation
                case _:
                    pass
        journal.read = len(host.disk.changes)

    def _check_begun(
        self, name: str, journal: _JournalContent, command: HostCommand | None
    ) -> None:
        """Check that a journaled command has neither an old term nor an old incarnation.

        The incarnation is checked only if the command starts a guest. An unknown command (None) is
        ignored.
        """
        if command is None:
            return
        if command.term < journal.term:
            text = (
                f"{name} starts command {command.command_id} of term {command.term} in term "
                f"{journal.term}"
            )
            self._fail(JOURNALED_FIRST, text)
        newest = journal.incarnations.get(command.vm_uuid, 0)
        if command.action.starts_guest and command.incarnation < newest:
            text = f"{name} starts incarnation {command.incarnation} after incarnation {newest}"
            self._fail(JOURNALED_FIRST, text)

    def _on_domain_built(self, name: str, domain: SimulatedDomain) -> None:
        """Check that the command journal of the host `name` already has this domain's start.

        The host must not have reported that start as failed (I1). Even a paused guest opens its
        disks for writing, while the pool may have started the VM elsewhere.
        """
        vm_uuid, incarnation = domain.config.vm_uuid, domain.config.incarnation
        if (name, vm_uuid, incarnation) in self._failed:
            self._fail(NO_SPLIT_BRAIN, f"{name} creates {vm_uuid} after its start has failed")
        journal = self._journals[name]
        begun = self._start_commands.get((name, vm_uuid, incarnation), {}).keys() & journal.begun
        if not begun or journal.incarnations.get(vm_uuid, 0) < incarnation:
            text = (
                f"{name} starts {vm_uuid}, incarnation {incarnation}, which is not in its "
                "command journal"
            )
            self._fail(JOURNALED_FIRST, text)

    # --- events on NATS

    def _check_published(self, data: bytes) -> None:
        """Check that an event is not published twice within the deduplication window (I15).

        A repetition is allowed if the stream has lost the first copy. The publication is recorded,
        and the event that is FULL_EVENTS_MAX positions older is compacted.
        """
        sequence, stream = int(msgspec.json.decode(data)["sequence"]), self._events
        before = self._published.get(sequence)
        if (
            before is not None
            and self._is_stored(before)
            and self._now - before[2] < DEDUPLICATION_WINDOW_S
        ):
            self._fail(PUBLISHED_ONCE, f"event {sequence} is published twice")
        self._published[sequence] = stream.last_sequence, data, self._now
        self._compact_event(stream, stream.last_sequence - FULL_EVENTS_MAX)

    def _compact_event(self, stream: Stream, position: int) -> None:
        """Reduce the event at a stream position to its sequence number and term, to save memory."""
        message = stream.messages.get(position)
        if message is None:
            return
        event = msgspec.json.decode(message.data)
        sequence = int(event["sequence"])
        published = self._published.get(sequence)
        if published is not None and published[1] is message.data:
            short = msgspec.json.encode({"sequence": event["sequence"], "term": event["term"]})
            stream.messages[position] = replace(message, data=short)
            self._published[sequence] = published[0], short, published[2]

    @property
    def _events(self) -> Stream:
        return self._cluster.broker.streams[self._cluster.topics.event_stream]

    def _is_stored(self, published: tuple[int, bytes, float]) -> bool:
        """Return whether the event stream still holds a (position, data, time) publication."""
        message = self._events.messages.get(published[0])
        return message is not None and message.data is published[1]

    def publication_problems(self) -> list[str]:
        """Return one description of the events that are not published yet, or an empty list."""
        first, last = self._cluster.history.begins_after + 1, self._pool.sequence
        unpublished = [
            sequence
            for sequence in range(first, last + 1)
            if (published := self._published.get(sequence)) is None
            or not self._is_stored(published)
        ]
        if not unpublished:
            return []
        return [
            f"{len(unpublished)} events from {unpublished[0]} to {unpublished[-1]} are not published"
        ]


def _guard_of(host: Host) -> LeaseGuard | None:
    """Return the `LeaseGuard` of the host's agent, or None if the agent is down."""
    process = host.process
    is_up = process is not None and not process.is_dead and host.agent is not None
    return host.agent.lease.guard if is_up and host.agent is not None else None


def _track_since(since: dict[str, float], name: str, now: float, *, is_true: bool) -> None:
    """Record in `since[name]` when a condition became true, or remove the entry if false."""
    if is_true:
        since.setdefault(name, now)
    else:
        since.pop(name, None)
