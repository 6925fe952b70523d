"""Storage heartbeat: lets hosts avoid self-fencing when the whole management network is down.

Problem: a host whose grace period ends must stop its protected guests, because the leader may
restart them elsewhere. That is unnecessary if every other host has promised not to start any guest.
lease.py collects these promises over the network; this module collects them through shared storage
(I1, I12).

Mechanism: each host periodically rewrites one heartbeat record. It holds the host's latest request
ID, and the last request ID that it has acknowledged for each peer. An acknowledgement is a promise
not to start any guest for the requested time.

Safety:

- An acknowledgement names its request, and the promise is timed from when that request was made,
  however late it is written or read. Slow or stale storage can therefore cause needless
  self-fencing, but never split brain.
- A request is acknowledged only after the peer's request ID has been seen to change, because a dead
  host's last heartbeat stays on disk.
- A host that regains its lease discards its requests, because its peers' promises are released. It
  also discards the peers' request IDs that it has seen.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec import Struct

from host_agent.core.control.lease import PROMISE_S_MAX

# Older requests are dropped, so that an outage of any length needs bounded memory.
REQUESTS_MAX: Final = 5_000


class HeartbeatRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One host's storage heartbeat. The field names are part of the on-disk format.

    Attributes:
        question: the ID of the host's latest request.
        promise_s: the length of the promise that it requests, or 0 for none.
        answers: the last acknowledged request ID of each peer. Each one is a promise that lasts for
            at most `promise_s_max`.
        leased_s, dead_hosts: let a host with frozen guests detect a failover, as in
            `LeaseGuard.with_peer_report`.
    """

    question: str
    promise_s: float = 0.0
    answers: dict[str, str] = {}
    promise_s_max: float = 0.0
    leased_s: float = 0.0
    dead_hosts: dict[str, int] = {}


class Promise(NamedTuple):
    """A promise to start nothing for `promise_s` seconds, counted from `asked_at`."""

    asked_at: float
    promise_s: float


NO_PROMISE: Final = Promise(-math.inf, 0.0)


@dataclass(slots=True)
class HeartbeatExchange:
    """One host's side of the storage heartbeat protocol.

    Attributes:
        run_id: unique to each run of the agent. Request IDs have the form `run_id/count`.
        requests: the time and the requested length of this host's requests, by request ID.
        seen: the last request ID read from each peer.
        answers: the last request ID acknowledged for each peer.
    """

    run_id: str
    count: int = 0
    requests: dict[str, Promise] = field(default_factory=dict)
    seen: dict[str, str] = field(default_factory=dict)
    answers: dict[str, str] = field(default_factory=dict)

    def next_record(self, promise_s: float, now: float) -> HeartbeatRecord:
        """Return the next heartbeat to write, with a new request for a promise of `promise_s`.

        The request gets the next ID, and is recorded in `requests` as made at `now`. Only the last
        REQUESTS_MAX requests are retained. The heartbeat also carries this host's current
        `answers`.
        """
        self.count += 1
        request_id = f"{self.run_id}/{self.count}"
        self.requests[request_id] = Promise(now, promise_s)
        self.requests.pop(f"{self.run_id}/{self.count - REQUESTS_MAX}", None)
        return HeartbeatRecord(
            question=request_id,
            promise_s=promise_s,
            answers=dict(self.answers),
            promise_s_max=PROMISE_S_MAX,
        )

    def take_new_records(
        self, records: Mapping[str, HeartbeatRecord]
    ) -> dict[str, HeartbeatRecord]:
        """Return the peers' heartbeats that are newer than those seen, and mark them as seen.

        Records are keyed by host. The first heartbeat that is read from a peer never counts as new.
        """
        changed = {
            host: record
            for host, record in records.items()
            if _is_newer(record.question, self.seen.setdefault(host, record.question))
        }
        self.seen.update({host: record.question for host, record in changed.items()})
        return changed

    def shortest_promise(
        self, records: Mapping[str, HeartbeatRecord], others: Iterable[str], me: str
    ) -> Promise:
        """Return the promise to the host `me` that ends first among the peers `others`.

        A peer's promise is the request that its heartbeat in `records` acknowledges, limited to the
        peer's `promise_s_max`. The result is `NO_PROMISE` if `others` is empty, or if any peer has
        not acknowledged a known request.
        """

        def promise_of(record: HeartbeatRecord) -> Promise:
            asked_at, promise_s = self.requests.get(record.answers.get(me, ""), NO_PROMISE)
            return Promise(asked_at, min(promise_s, record.promise_s_max))

        promises = (promise_of(records[host]) if host in records else NO_PROMISE for host in others)
        return min(promises, key=lambda each: each.asked_at + each.promise_s, default=NO_PROMISE)

    def reset(self) -> None:
        """Stop relying on earlier acknowledgements, and treat the peers' requests as unseen."""
        self.requests.clear()
        self.seen.clear()


def _is_newer(request_id: str, seen: str) -> bool:
    """Return whether `request_id` is newer than the ID `seen`, as storage may be stale.

    Requests from different runs of an agent have no order, and count as newer.
    """
    (run_id, _, count), (seen_run_id, _, seen_count) = (
        request_id.rpartition("/"),
        seen.rpartition("/"),
    )
    # Compares decimal numbers without parsing them, because another host has written them.
    return run_id != seen_run_id or (len(count), count) > (len(seen_count), seen_count)
