"""Simulates a cluster of three nats-servers, each with a replica of every stream.

The model tracks the server of each client, the leader of each stream, how far each server has
replicated, and which requests get a response. Each stream has a single list of messages, and a
server's replica is a position in that list.

An acknowledged message is on at least two servers, so it survives the loss of any one. Nothing is
stored without a quorum of two connected servers.

Timings and behaviour were measured on three real nats-servers, version 2.15:

- An isolated leader serves stale reads for ten seconds, even after another server has taken over.
- Any server serves direct reads, so a read may return less than an earlier one.
"""

import asyncio
import copy
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from shared.messaging.bus import StoredMessage
from shared.messaging.topics import Topics
from vmpool.simulator.memory.broker import DIRECT_READ, LEADER_READ, LinkFaults, MemoryBroker
from vmpool.simulator.memory.streams import Client, matches

SERVERS: Final = 3
QUORUM: Final = 2
LAG_S: Final = 0.002
# The minimum and maximum duration of an election after a failure, and after the leader has stepped
# down.
ELECTION_S: Final = (3.5, 8.0)
LEADER_TRANSFER_S: Final = (0.04, 0.5)
STALE_LEADER_PERIOD_S: Final = 10.0
CATCH_UP_S: Final = (0.0, 6.0)
# The time that a client needs to reconnect after a connection reset, and after unanswered pings.
RECONNECT_DELAY_S: Final = (0.05, 0.3)
PING_TIMEOUT_S: Final = (1.0, 1.7)
TRACKED_APPENDS_MAX: Final = 100
CUT: Final = LinkFaults(is_cut_up=True, is_cut_down=True)

Keys = dict[tuple[str, str], tuple[int, bytes]]


@dataclass(slots=True, eq=False)
class NatsServer:
    """One nats-server.

    `last_known` and `keys` hold the streams' last sequence numbers and the key-value data as of the
    time when the server was disconnected. They are used for stale reads.
    """

    name: str
    is_up: bool = True
    is_stopped: bool = False
    has_power: bool = True
    # The number of active faults that separate it from the other servers.
    cuts: int = 0
    lag_s: float = LAG_S
    behind_until: float = 0.0
    last_known: dict[str, int] = field(default_factory=dict)
    keys: Keys = field(default_factory=dict)
    # For each stream that it led when it was isolated, the time until which it still acts as the
    # leader.
    leads_until: dict[str, float] = field(default_factory=dict)

    @property
    def is_running(self) -> bool:
        """Whether the server responds to its clients."""
        return self.is_up and not self.is_stopped

    @property
    def is_reachable(self) -> bool:
        """Whether the other servers can reach this server."""
        return self.is_running and not self.cuts


class IsolatedMachine(NamedTuple):
    """The names of the clients on an isolated machine, and its nats-servers."""

    clients: frozenset[str]
    servers: tuple[NatsServer, ...]


def _ignore(_situation: str) -> None:
    pass


class ReplicatedBroker(MemoryBroker):
    """A `MemoryBroker` that is replicated on three servers, with elections and stale reads."""

    def __init__(self, randomness: random.Random) -> None:
        super().__init__(randomness)
        # A separate generator, so that server faults do not change the links' random numbers.
        self._random_faults = copy.copy(randomness)
        self.nats = [NatsServer(f"nats{number}") for number in range(1, SERVERS + 1)]
        self.leaders: dict[str, NatsServer | None] = {}
        self.on_situation: Callable[[str], None] = _ignore
        self._server_by_client: dict[Client, NatsServer | None] = {}
        self._pinned_servers: dict[str, NatsServer] = {}
        self._log = self._log_stream = ""
        self._appended_at: deque[float] = deque(maxlen=TRACKED_APPENDS_MAX)
        # For each stream whose leader died with an unacknowledged message, the last visible
        # sequence number until the next election.
        self._visible_end: dict[str, int] = {}
        # The streams whose leader is killed at the next write, each with a list that receives the
        # killed server.
        self._kill_on_store: dict[str, list[NatsServer]] = {}
        # Requests that wait for a stream's next leader.
        self._waiting_requests: dict[str, list[Callable[[], None]]] = {}
        self._isolated: list[IsolatedMachine] = []
        self._is_healthy = True

    def ensure_streams(self, topics: Topics) -> None:
        """Create the pool's streams, and choose a random leader for each and for the key bucket."""
        super().ensure_streams(topics)
        self._log, self._log_stream = topics.log, topics.log_stream
        for name in (*self.streams, topics.leader_bucket):
            self.leaders.setdefault(name, self._random_faults.choice(self.nats))

    # --- which requests get a response

    def _faults(self, client: Client, subject: str) -> LinkFaults:
        if not self._is_healthy and self._is_unanswered(client, subject):
            return CUT
        return super()._faults(client, subject)

    def send_to_broker(
        self, client: Client, subject: str, arrive: Callable[..., object], *args: object
    ) -> None:
        """Send a message over the client's link, and call `arrive(*args)` at the broker.

        A read request that only a stream's leader can answer is held until the stream has a leader.
        """
        if not self._is_healthy and subject.startswith(LEADER_READ):
            server, stream = self._server_of(client), self._stream_of(subject)
            can_wait = server is not None and server.is_reachable and self._can_use(client, server)
            if can_wait and self.leaders[stream] is None:
                retry = partial(self.send_to_broker, client, subject, arrive, *args)
                self._waiting_requests.setdefault(stream, []).append(retry)
                return
        super().send_to_broker(client, subject, arrive, *args)

    def _is_unanswered(self, client: Client, subject: str) -> bool:
        """Return whether a server fault or a missing leader leaves a request without a response."""
        server = self._server_of(client)
        if server is None or not self._can_use(client, server):
            return True
        stream = self._stream_of(subject)
        if not stream or subject.startswith(DIRECT_READ):
            return False
        leader = self.leaders[stream]
        if leader is not None and (leader is server or server.is_reachable):
            return False
        return not (subject.startswith(LEADER_READ) and self._is_stale_leader(server, stream))

    def _stream_of(self, subject: str) -> str:
        name = subject.removeprefix(DIRECT_READ).removeprefix(LEADER_READ)
        if name in self.leaders:
            return name
        return next((x.name for x in self.streams.values() if matches(x.pattern, subject)), "")

    def _is_stale_leader(self, server: NatsServer, stream: str) -> bool:
        """Return whether an isolated server still acts as the stream's leader."""
        now = asyncio.get_running_loop().time()
        return not server.is_reachable and now < server.leads_until.get(stream, 0.0)

    def are_connected(self, one: Client, other: Client) -> bool:
        """Return whether two clients use the same server, or two servers that reach each other."""
        if self._is_healthy:
            return True
        one_server, other_server = self._server_of(one), self._server_of(other)
        if one_server is None or other_server is None:
            return False
        return one_server is other_server or (one_server.is_reachable and other_server.is_reachable)

    # --- reads and writes

    def read(
        self, name: str, after: int, limit: int, reader: Client | None = None
    ) -> list[StoredMessage]:
        """Return up to `limit` messages of stream `name` after the sequence number `after`.

        If `reader` is given, the result ends where its server's replica ends. A read that is
        shortened in this way is reported to `on_situation`.
        """
        found = super().read(name, after, limit)
        if not found or reader is None:
            return found
        end = self._end_at(self._server_of(reader), name)
        if end >= found[-1].sequence:
            return found
        self.on_situation("STALE_READ")
        return [message for message in found if message.sequence <= end]

    def _end_at(self, server: NatsServer | None, name: str) -> int:
        """Return the last sequence number of stream `name` that is visible on the server."""
        now, end = asyncio.get_running_loop().time(), self.streams[name].last_sequence
        if server is None or name in self._visible_end:
            return self._visible_end.get(name, end)
        if not server.is_reachable or now < server.behind_until:
            return server.last_known.get(name, end)
        if server is self.leaders.get(name) or name != self._log_stream:
            return end
        for appended_at in reversed(self._appended_at):
            if appended_at <= now - server.lag_s:
                break
            end -= 1
        return end

    def last(self, name: str, reader: Client | None = None) -> StoredMessage | None:
        """Return the stream's last message, or None if it is empty.

        If `reader` uses a stale leader, the result is the last message that this server knows. An
        outdated result is reported to `on_situation`.
        """
        server = None if reader is None or self._is_healthy else self._server_of(reader)
        if server is None or not self._is_stale_leader(server, name):
            return super().last(name)
        known = server.last_known.get(name, 0)
        if known < self.streams[name].last_sequence:
            self.on_situation("REQUEST_TO_FORMER_LEADER")
        return super().read(name, known - 1, 1)[0] if known else None

    def get(self, bucket_key: tuple[str, str], reader: Client) -> tuple[int, bytes] | None:
        """Return a key's revision and value, or None if it is unset.

        If `reader` uses a stale leader, the result is the last value that this server knows. An
        outdated result is reported to `on_situation`.
        """
        server, current = (
            None if self._is_healthy else self._server_of(reader),
            super().get(bucket_key, reader),
        )
        if server is None or not self._is_stale_leader(server, bucket_key[0]):
            return current
        if (known := server.keys.get(bucket_key)) != current:
            self.on_situation("REQUEST_TO_FORMER_LEADER")
        return known

    def store(
        self, subject: str, data: bytes, *, message_id: str = "", expected: int | None = None
    ) -> int:
        """Append a message to the stream for `subject`, and return its sequence number.

        Deduplication and errors are as in `MemoryBroker.store`. If `kill_on_next_store` was called
        for the event log's stream, a log record also kills that stream's leader.
        """
        sequence = super().store(subject, data, message_id=message_id, expected=expected)
        if subject == self._log:
            self._appended_at.append(asyncio.get_running_loop().time())
            self._kill_leader_if_armed(self._log_stream)
        return sequence

    def put(self, bucket_key: tuple[str, str], value: bytes, *, revision: int) -> int:
        """Write a key by compare-and-set, and return its new revision.

        If `kill_on_next_store` was called for the bucket, this also kills the bucket's leader.
        """
        written = super().put(bucket_key, value, revision=revision)
        self._kill_leader_if_armed(bucket_key[0])
        return written

    def reset(self, name: str, messages: list[StoredMessage]) -> None:
        """Replace the content of all servers, including the disconnected ones."""
        super().reset(name, messages)
        self._visible_end.clear()
        for server in self.nats:
            server.last_known, server.keys = dict.fromkeys(self.streams, 0), {}

    # --- faults of servers ------------------------------------------------------------------

    def kill_on_next_store(self, stream: str) -> Callable[[], None]:
        """Kill the stream's leader after it stores its next message, before it acknowledges it.

        This works only for the event log's stream and for a key-value bucket.

        Returns:
            A function that ends the fault, and restarts the server if it was killed.
        """
        dead: list[NatsServer] = []
        self._kill_on_store[stream] = dead

        def end_fault() -> None:
            if self._kill_on_store.get(stream) is dead:
                del self._kill_on_store[stream]
            for server in dead:
                self.start_server(server)

        return end_fault

    def _kill_leader_if_armed(self, stream: str) -> None:
        leader = self.leaders.get(stream)
        if stream not in self._kill_on_store or leader is None:
            return
        self._kill_on_store.pop(stream).append(leader)
        if stream in self.streams:
            self._visible_end[stream] = self.streams[stream].last_sequence - 1
        self.kill_server(leader)
        self.on_situation("RESPONSE_LOST_WITH_SERVER")

    def shut_down_server(self, server: NatsServer) -> None:
        """Stop a server cleanly, as by SIGTERM, so that its streams get new leaders quickly."""
        for stream, leader in self.leaders.items():
            if leader is server:
                self._depose(stream, LEADER_TRANSFER_S)
        self.kill_server(server)

    def kill_server(self, server: NatsServer) -> None:
        """Kill a server, as by SIGKILL. Its stored data survives.

        The streams that it led start elections, and its clients reconnect after a delay.
        """
        self._save_state(server)
        server.is_up = False
        self._update_leaders()
        self._reconnect_clients(server, RECONNECT_DELAY_S)

    def start_server(self, server: NatsServer) -> None:
        """Restart a server that was killed or shut down, unless its machine has no power."""
        server.is_up = server.has_power
        self._update_leaders()

    def power_off_server(self, server: NatsServer) -> None:
        """Stop a server with its machine. Its clients notice that when their pings time out."""
        self._save_state(server)
        server.is_up = server.has_power = False
        self._update_leaders()
        self._reconnect_clients(server, PING_TIMEOUT_S)

    def power_on_server(self, server: NatsServer) -> None:
        """Start a server with its machine."""
        server.has_power = True
        self.start_server(server)

    def remove_server(self, server: NatsServer) -> None:
        """Stop a server permanently, before any client has connected."""
        server.is_up = server.has_power = False
        successor = next(other for other in self.nats if other.is_up)
        self.leaders = {name: successor if x is server else x for name, x in self.leaders.items()}
        self._update_health()

    def pause_server(self, server: NatsServer) -> None:
        """Pause a server, as by SIGSTOP.

        The streams that it led start elections, and its clients reconnect after their pings time
        out.
        """
        self._save_state(server)
        server.is_stopped = True
        self._update_leaders()
        self._reconnect_clients(server, PING_TIMEOUT_S)

    def resume_server(self, server: NatsServer) -> None:
        """Resume a paused server. It serves stale reads until it has caught up."""
        server.is_stopped = False
        self._catch_up(server)

    def isolate_server(self, server: NatsServer) -> None:
        """Isolate a server from the other servers, but not from its clients.

        The streams that it led start elections, but it answers reads as their stale leader for
        STALE_LEADER_PERIOD_S.
        """
        self._save_state(server)
        server.cuts += 1
        self._update_leaders()

    def rejoin_server(self, server: NatsServer) -> None:
        """Undo one call of `isolate_server`. The server serves stale reads until it has caught up."""
        server.cuts -= 1
        self._catch_up(server)

    def isolate_machine(self, machine: IsolatedMachine) -> None:
        """Disconnect a machine from the network. Clients that lose their server try another one."""
        self._server_by_client = {x: self._server_of(x) for x in self.clients}
        self._isolated.append(machine)
        for separated in self._minority_side(machine):
            self.isolate_server(separated)
        self._update_health()
        loop = asyncio.get_running_loop()
        for client, server in self._server_by_client.items():
            if server is not None and not self._can_use(client, server):
                after = self._random_faults.uniform(*PING_TIMEOUT_S)
                loop.call_later(after, self._connect, client, context=self.context)

    def reconnect_machine(self, machine: IsolatedMachine) -> None:
        """Connect an isolated machine to the network again."""
        self._isolated.remove(machine)
        for server in self._minority_side(machine):
            self.rejoin_server(server)
        self._update_health()

    def _minority_side(self, machine: IsolatedMachine) -> list[NatsServer]:
        """Return the servers that the isolation of this machine separates from the quorum."""
        has_quorum = len(machine.servers) >= QUORUM
        return [server for server in self.nats if (server in machine.servers) != has_quorum]

    def change_leader(self, stream: str, successor: NatsServer | None = None) -> bool:
        """Make a stream's leader step down, and return False if the stream has no leader.

        A new leader is elected shortly afterwards. It is `successor` if that server is reachable.
        """
        if self.leaders[stream] is None:
            return False
        self.leaders[stream] = None
        self._elect_after(stream, LEADER_TRANSFER_S, successor)
        self._update_health()
        return True

    def _save_state(self, server: NatsServer) -> None:
        if server.is_reachable:
            server.last_known = {
                name: stream.last_sequence for name, stream in self.streams.items()
            }
            server.keys = dict(self.keys)

    def _catch_up(self, server: NatsServer) -> None:
        loop = asyncio.get_running_loop()
        server.behind_until = loop.time() + self._random_faults.uniform(*CATCH_UP_S)
        loop.call_at(server.behind_until, self._update_health, context=self.context)
        self._update_leaders()

    def _update_leaders(self) -> None:
        """Depose the leaders that have lost their quorum, and start elections.

        A deposed leader that is still running acts as a stale leader for STALE_LEADER_PERIOD_S.
        """
        for stream, leader in self.leaders.items():
            if leader is not None and not (leader.is_reachable and self._has_quorum()):
                if leader.is_running:
                    until = asyncio.get_running_loop().time() + STALE_LEADER_PERIOD_S
                    leader.leads_until[stream] = until
                self._depose(stream, ELECTION_S)
            elif leader is None and self._has_quorum():
                self._elect_after(stream, ELECTION_S)
        self._update_health()

    def _has_quorum(self) -> bool:
        return sum(server.is_reachable for server in self.nats) >= QUORUM

    def _depose(self, stream: str, duration_range_s: tuple[float, float]) -> None:
        self.leaders[stream] = None
        self._elect_after(stream, duration_range_s)

    def _elect_after(
        self,
        stream: str,
        duration_range_s: tuple[float, float],
        successor: NatsServer | None = None,
    ) -> None:
        duration_s = self._random_faults.uniform(*duration_range_s)
        loop = asyncio.get_running_loop()
        loop.call_later(duration_s, self._elect, stream, successor, context=self.context)

    def _elect(self, stream: str, successor: NatsServer | None) -> None:
        if self.leaders[stream] is not None or not self._has_quorum():
            return  # There is a leader, or the next reconnection starts an election.
        candidates = [server for server in self.nats if server.is_reachable]
        self.leaders[stream] = (
            successor if successor in candidates else self._random_faults.choice(candidates)
        )
        self._visible_end.pop(stream, None)
        if stream == self._log_stream:
            self.on_situation("LOG_HAS_ANOTHER_LEADER")
        self._update_health()
        for retry in self._waiting_requests.pop(stream, []):
            retry()

    def _update_health(self) -> None:
        """Recompute whether the cluster is fully healthy, which enables a fast path."""
        now = asyncio.get_running_loop().time()
        self._is_healthy = (
            all(server.is_reachable and server.behind_until <= now for server in self.nats)
            and not self._isolated
            and None not in self.leaders.values()
            and None not in self._server_by_client.values()
        )

    # --- clients ----------------------------------------------------------------------------------

    def _server_of(self, client: Client) -> NatsServer | None:
        if client not in self._server_by_client:
            self._server_by_client[client] = self._choose_server(client)
            if self._isolated and self._server_by_client[client] is None:
                self._connect(client)
        return self._server_by_client[client]

    def _can_use(self, client: Client, server: NatsServer) -> bool:
        """Return whether the server is running, and the client can reach it."""
        return server.is_running and all(
            (client.name in machine.clients) == (server in machine.servers)
            for machine in self._isolated
        )

    def _choose_server(self, client: Client) -> NatsServer | None:
        wanted = self._pinned_servers.get(client.name)
        if wanted is not None and self._can_use(client, wanted):
            return wanted
        running = [server for server in self.nats if self._can_use(client, server)]
        return self._random_faults.choice(running) if running else None

    def pin_client(self, name: str, server: NatsServer) -> None:
        """Connect the clients with this name to this server now, and prefer it on reconnection."""
        self._pinned_servers[name] = server
        for client in self.clients:
            if client.name == name:
                self._server_by_client[client] = server

    def _reconnect_clients(self, server: NatsServer, after_s: tuple[float, float]) -> None:
        """Schedule the reconnection of a failed server's clients, after a delay within `after_s`."""
        loop = asyncio.get_running_loop()
        self._server_by_client = {x: self._server_of(x) for x in self.clients}
        for client, current in self._server_by_client.items():
            if current is server:
                after = self._random_faults.uniform(*after_s)
                loop.call_later(after, self._connect, client, context=self.context)

    def _connect(self, client: Client) -> None:
        current = self._server_by_client.get(client)
        if client.is_closed or (current is not None and self._can_use(client, current)):
            return
        self._server_by_client[client] = self._choose_server(client)
        self._update_health()
        if self._server_by_client[client] is None:
            retry_delay_s = self._random_faults.uniform(*PING_TIMEOUT_S)
            asyncio.get_running_loop().call_later(
                retry_delay_s, self._connect, client, context=self.context
            )
