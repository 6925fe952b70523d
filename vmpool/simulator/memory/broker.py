"""An in-memory NATS broker with streams, requests, key-value buckets and faulty links.

It is deterministic, because it uses only the event loop's clock and an injected random number
generator. Fault rules make links lose, duplicate, delay or block messages. The order within a
stream is preserved, as it is by TCP and the stream's leader. Stored messages are durable, but
messages in transit to a client are lost when the client dies.
"""

import asyncio
import contextvars
import random
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from shared.messaging.bus import BusUnavailable, StoredMessage, WrongLastSequence
from shared.messaging.topics import Topics
from vmpool.simulator.memory.streams import (
    DUPLICATE_WINDOW_S,
    Client,
    Stream,
    matches,
)

FAST_LINK_DELAY_S_MAX = 0.005
# The subject prefixes of reads. Any server serves a direct read, and only the stream's leader
# serves the other kind.
DIRECT_READ = "$JS.API.DIRECT.GET."
LEADER_READ = "$JS.API.STREAM.MSG.GET."

KeysImage = tuple[dict[tuple[str, str], tuple[int, bytes]], dict[str, int]]


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkFaults:
    """The faults of a link. "Up" is from the client to the broker, and "down" is the reverse.

    `loss` and `duplication` are probabilities per message. `delay_s` is the minimum and the maximum
    delay.
    """

    loss: float = 0.0
    duplication: float = 0.0
    delay_s: tuple[float, float] = (0.0, 0.0)
    is_cut_up: bool = False
    is_cut_down: bool = False

    @property
    def is_cut(self) -> bool:
        """Whether at least one direction is cut."""
        return self.is_cut_up or self.is_cut_down


GOOD_LINK = LinkFaults()


@dataclass(slots=True, eq=False)
class Responder:
    """A client's subscription that responds to requests on the subjects matching `pattern`."""

    client: Client
    pattern: str
    on_request: Callable[[str, bytes, Callable[[bytes], None]], None]


@dataclass(slots=True)
class _Link:
    """The arrival time of the latest message for one client, direction and stream."""

    arrived_at: float = 0.0


class MemoryBroker:
    """A simulated NATS system without replication."""

    def __init__(self, randomness: random.Random) -> None:
        self._random = randomness
        self._rules: dict[tuple[str, str], LinkFaults] = {}
        self._rules_of: dict[str, list[tuple[str, LinkFaults]]] = {}
        self._up: defaultdict[tuple[str, str], _Link] = defaultdict(_Link)
        self._down: defaultdict[tuple[str, str], _Link] = defaultdict(_Link)
        self._order_keys: dict[str, str] = {}
        self._is_down = False
        self.clients: list[Client] = []
        self.internal_errors: list[BaseException] = []
        self._responders: list[Responder] = []
        self._responders_by_subject: dict[str, list[Responder]] = {}
        self.streams: dict[str, Stream] = {}
        self.keys: dict[tuple[str, str], tuple[int, bytes]] = {}
        self._revisions: dict[str, int] = {}
        # The context in which messages travel, or None for the sender's context.
        self.context: contextvars.Context | None = None

    # --- faults -----------------------------------------------------------------------------------

    def set_faults(self, faults: LinkFaults, *, client: str = "*", subject: str = ">") -> None:
        """Set the faults of a client's link for the messages that match `subject`.

        The default `client` matches all clients. The matching rule that was set last wins.
        """
        self._rules.pop((client, subject), None)
        self._rules[client, subject] = faults
        self._rules_of.clear()

    def clear_faults(self) -> None:
        """Remove all link faults."""
        self._rules.clear()
        self._rules_of.clear()

    def stop(self) -> None:
        """Stop delivering messages. The streams retain their content."""
        self._is_down = True

    def start(self) -> None:
        """Resume delivering messages."""
        self._is_down = False

    def _faults(self, client: Client, subject: str) -> LinkFaults:
        rules = self._rules_of.get(client.name)
        if rules is None:
            rules = self._rules_of[client.name] = [
                (pattern, faults)
                for (name, pattern), faults in reversed(self._rules.items())
                if name in {"*", client.name}
            ]
        for pattern, faults in rules:
            if pattern == ">" or matches(pattern, subject):
                return faults
        return GOOD_LINK

    # --- links ------------------------------------------------------------------------------------

    def send_to_broker(
        self, client: Client, subject: str, arrive: Callable[..., object], *args: object
    ) -> None:
        """Send a message over the client's faulty link, and call `arrive(*args)` at the broker.

        The call happens later, and may happen twice. The message is silently dropped if the link
        loses it or is cut, the broker is down, or the client is closed.
        """
        faults = self._faults(client, subject)
        if not (faults.is_cut_up or self._is_down or client.is_closed):
            link = self._up[client.name, self._order_key_of(subject)]
            self._transmit(link, faults, self.context, self._deliver_to_broker, arrive, args)

    def has_good_uplink(self, client: Client, subject: str) -> bool:
        """Return whether the client's messages on `subject` reach the broker quickly and reliably.

        The caller may then deliver them immediately instead of simulating the link.
        """
        faults = self._faults(client, subject)
        is_bad = (
            faults.loss
            or faults.duplication
            or faults.is_cut_up
            or faults.delay_s[1] > FAST_LINK_DELAY_S_MAX
        )
        return not (is_bad or self._is_down or client.is_closed)

    def are_connected(self, one: Client, other: Client) -> bool:
        """Return whether the requests of one client can reach the other.

        The result is always True here. Subclasses simulate partitions.
        """
        del one, other
        return True

    def send_to_client(
        self, client: Client, subject: str, arrive: Callable[..., object], *args: object
    ) -> None:
        """Send a message over the client's faulty link, and call `arrive(*args)` at the client.

        The call happens later, and may happen twice. The message is silently dropped if the link
        loses it or is cut, the broker is down, or the client is closed.
        """
        faults = self._faults(client, subject)
        if not (faults.is_cut_down or self._is_down or client.is_closed):
            context = client.arrivals or self.context
            link = self._down[client.name, self._order_key_of(subject)]
            self._transmit(link, faults, context, self._deliver_to_client, client, arrive, args)

    def _order_key_of(self, subject: str) -> str:
        """Return the stream, or else the subject, within which messages keep their order.

        Streams are led by different servers, so messages of different streams may overtake each
        other.
        """
        order_key = self._order_keys.get(subject)
        if order_key is None:
            streams = (x.name for x in self.streams.values() if matches(x.pattern, subject))
            order_key = self._order_keys[subject] = next(streams, subject)
        return order_key

    def _transmit(
        self, link: _Link, faults: LinkFaults, context: contextvars.Context | None, *callback: Any
    ) -> None:
        """Transmit one message, with the loss, duplication and delay of `faults`.

        `callback` is a function and its arguments. It runs in `context` for each copy that arrives,
        and never before an earlier message on `link`.
        """
        draw, loop = self._random.random, asyncio.get_running_loop()
        if faults.loss and draw() < faults.loss:
            return
        copies = 2 if faults.duplication and draw() < faults.duplication else 1
        shortest, longest = faults.delay_s
        for _ in range(copies):
            at = loop.time() + shortest + (longest - shortest) * draw()
            link.arrived_at = max(link.arrived_at, at)
            loop.call_at(link.arrived_at, *callback, context=context)

    def _deliver_to_broker(self, arrive: Callable[..., object], args: tuple[object, ...]) -> None:
        if not self._is_down:
            arrive(*args)

    def _deliver_to_client(
        self, client: Client, arrive: Callable[..., object], args: tuple[object, ...]
    ) -> None:
        if not self._is_down and not client.is_closed:
            arrive(*args)

    # --- requests ---------------------------------------------------------------------------------

    def add_responder(self, responder: Responder) -> None:
        """Register a responder for the subjects that match its pattern."""
        self._responders.append(responder)
        self._responders_by_subject.clear()

    def remove_responders(self, predicate: Callable[[Responder], bool]) -> None:
        """Remove the responders for which `predicate` returns True."""
        self._responders = [server for server in self._responders if not predicate(server)]
        self._responders_by_subject.clear()

    def responders_of(self, client: Client, subject: str) -> list[Responder]:
        """Return the responders for a subject that the client can reach."""
        found = self._responders_by_subject.get(subject)
        if found is None:
            found = [server for server in self._responders if matches(server.pattern, subject)]
            self._responders_by_subject[subject] = found
        return [server for server in found if self.are_connected(client, server.client)]

    # --- streams ----------------------------------------------------------------------------------

    def ensure_streams(self, topics: Topics) -> None:
        """Create the streams for the event log and for published events, if they are missing."""
        self._order_keys.clear()
        for stream in (
            Stream(topics.log_stream, topics.log),
            Stream(topics.event_stream, topics.all_events),
        ):
            self.streams.setdefault(stream.name, stream)

    def store(
        self, subject: str, data: bytes, *, message_id: str = "", expected: int | None = None
    ) -> int:
        """Append a message to the stream for `subject`, and return its sequence number.

        A non-empty `message_id` that was seen within the duplicate window is not stored again, and
        the result is the sequence number of the earlier message.

        Raises:
            WrongLastSequence: `expected` is given, and is not the stream's last sequence number.
            BusUnavailable: no stream matches the subject.
        """
        stream = next((s for s in self.streams.values() if matches(s.pattern, subject)), None)
        if stream is None:
            raise BusUnavailable(f"no stream matches {subject}")
        if expected is not None and expected != stream.last_sequence:
            raise WrongLastSequence(expected)
        now = asyncio.get_running_loop().time()
        if message_id:
            seen_at, sequence = stream.seen.get(message_id, (-DUPLICATE_WINDOW_S, 0))
            if sequence and now - seen_at < DUPLICATE_WINDOW_S:
                return sequence
        stream.last_sequence += 1
        sequence = stream.last_sequence
        stream.messages[sequence] = StoredMessage(sequence, subject, data)
        if message_id:
            stream.remember_id(message_id, now)
        self.on_message_stored(subject, data)
        return sequence

    def on_message_stored(self, subject: str, data: bytes) -> None:
        """Let subclasses observe a message that a stream has stored."""

    def on_request_sent(self, subject: str, data: bytes) -> None:
        """Let subclasses observe a request that has reached the broker."""

    def read(
        self, name: str, after: int, limit: int, reader: Client | None = None
    ) -> list[StoredMessage]:
        """Return up to `limit` messages of stream `name` after the sequence number `after`.

        `reader` is the requesting client. Only subclasses use it, to simulate stale reads.
        """
        del reader
        stream = self.streams[name]
        begin = next(iter(stream.messages), 1)
        if len(stream.messages) == stream.last_sequence - begin + 1:  # There are no gaps.
            first = max(after + 1, begin)
            last = min(first + limit - 1, stream.last_sequence)
            return [stream.messages[sequence] for sequence in range(first, last + 1)]
        return [m for m in stream.messages.values() if m.sequence > after][:limit]

    def last(self, name: str, reader: Client | None = None) -> StoredMessage | None:
        """Return the last message of stream `name`, or None if it is empty. `reader` is unused."""
        del reader
        messages = self.streams[name].messages
        return messages[next(reversed(messages))] if messages else None

    def discard(self, name: str, up_to: int) -> bool:
        """Delete the messages up to and including `up_to`. Return False, as none of them remain."""
        messages = self.streams[name].messages
        for sequence in [sequence for sequence in messages if sequence <= up_to]:
            del messages[sequence]
        return False

    def lose_last(self, name: str, count: int) -> None:
        """Drop a stream's last `count` messages, as a killed server does with unsynced data.

        Their sequence numbers are used again, and their message IDs are forgotten.
        """
        stream = self.streams[name]
        lost = sorted(stream.messages)[max(0, len(stream.messages) - count) :]
        for sequence in lost:
            del stream.messages[sequence]
        stream.last_sequence -= len(lost)
        stream.seen = {key: value for key, value in stream.seen.items() if value[1] not in lost}

    def reset(self, name: str, messages: list[StoredMessage]) -> None:
        """Drop all messages and keys, and let stream `name` begin with these messages."""
        self.streams = {x.name: Stream(x.name, x.pattern) for x in self.streams.values()}
        self.keys.clear()
        self._revisions.clear()
        self.streams[name].messages = {x.sequence: x for x in messages}
        self.streams[name].last_sequence = len(messages)

    # --- keys -------------------------------------------------------------------------------------

    def copy_keys(self) -> KeysImage:
        """Return a copy of all keys, and of their buckets' revisions."""
        return dict(self.keys), dict(self._revisions)

    def restore_keys(self, image: KeysImage) -> None:
        """Replace all keys with a result of `copy_keys`."""
        self.keys, self._revisions = image

    def get(self, bucket_key: tuple[str, str], reader: Client) -> tuple[int, bytes] | None:
        """Return the revision and value of a (bucket, key) pair, or None if it is unset."""
        del reader
        return self.keys.get(bucket_key)

    def put(self, bucket_key: tuple[str, str], value: bytes, *, revision: int) -> int:
        """Write a (bucket, key) pair by compare-and-set, and return its new revision.

        Raises:
            WrongLastSequence: the current revision (0 for an unset key) is not `revision`.
        """
        if self.keys.get(bucket_key, (0, b""))[0] != revision:
            raise WrongLastSequence(revision)
        bucket, _ = bucket_key
        self._revisions[bucket] = self._revisions.get(bucket, 0) + 1
        self.keys[bucket_key] = (self._revisions[bucket], value)
        return self._revisions[bucket]
