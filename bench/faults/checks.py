"""Checks the simulator's invariants against a pool of real processes.

The checks read the event log, each master's log replica, the hypervisors and the API. The expected
state is computed by replaying the event log. The pool's own responses are never trusted, only
compared with that state.
"""

import asyncio
import json
import time
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from bench.faults.hypervisors import Hypervisors
from bench.faults.world import ProcessWorld
from pool_master.core.api.classes import method_table
from pool_master.core.api.event_from import sequence_of
from pool_master.core.log import events as ev
from pool_master.core.schema.marshal import to_wire
from pool_master.core.schema.streaming import collect, finish
from pool_master.shell.http.calls import Call, Success
from pool_master.shell.http.jsonrpc import JsonRequest, encode_response
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.stream import JetStreamLog, LogUnavailable
from shared.messaging.topics import Topics
from tests.support.cluster import RunningCluster
from vmpool.simulator.checks.client_consistency import has_unknown_outcome
from vmpool.simulator.checks.log_checks import Acknowledgement, Guest, LogChecks
from vmpool.simulator.checks.responses import check_responses
from vmpool.simulator.clients.client import Session

BATCH_RECORDS: Final = 256
POLL_INTERVAL_S: Final = 0.2
# The time after the last operation within which all masters must have written their log replicas,
# and all hosts must have reported their guests.
CONVERGENCE_TIMEOUT_S: Final = 20.0
COMPARED_CLASSES: Final = ("VM", "host", "pool")


class ProcessChecks(LogChecks):
    """The invariant checks for one pool, which read the event log during the faults."""

    def __init__(
        self, cluster: RunningCluster, world: ProcessWorld, hypervisors: Hypervisors
    ) -> None:
        super().__init__(time.time, world.history)
        self._cluster, self._world, self._hypervisors = cluster, world, hypervisors
        self._pending_acks: list[Acknowledgement] = []
        self._checked_positions: dict[str, int] = {}
        self._last_check_at = 0.0

    def guests(self) -> Collection[Guest]:
        """Return the guests that currently exist on the hypervisors."""
        return self._hypervisors.guests()

    def written_at(self, recorded: ev.RecordedEvent) -> float:
        """Return the event's own timestamp in seconds, because the log is read with a delay."""
        return recorded.time_us / 1e6

    async def follow_log(self) -> None:
        """Read and replay the event log until cancelled."""
        log = JetStreamLog(await self._cluster.nats_of("master1"), Topics("pool"))
        while True:
            try:
                stored = await log.read(after=self.tail.position, limit=BATCH_RECORDS)
            except LogUnavailable:
                continue
            for message in stored:
                if message.sequence != self.tail.position + 1:
                    self.fail(
                        "3 The event log has one history",
                        f"{message.sequence} follows {self.tail.position}",
                    )
                self.replay_record(message.data)
            if not stored:
                await asyncio.sleep(POLL_INTERVAL_S)

    def acknowledge(self, acked: Acknowledgement) -> None:
        """Queue an acknowledged change for `check_idle_pool`, since the log is read late."""
        self._pending_acks.append(replace(acked, until=time.time()))

    def events_since(self, timestamp: float) -> list[ev.RecordedEvent]:
        """Return the events that were written at or after `timestamp` (Unix time)."""
        return [each for each in self.recorded if each.time_us >= timestamp * 1e6]

    # --- checks of the idle pool

    async def check_idle_pool(self) -> None:
        """Run all checks that require the clients to be paused, and record any violations.

        The API and the log replicas must match the event log within CONVERGENCE_TIMEOUT_S.
        Acknowledged changes must be in the log, and the responses must be linearizable. The call
        history is then reset for the next injection.
        """
        session = Session(self._world, self._world.random)
        deadline = time.monotonic() + CONVERGENCE_TIMEOUT_S
        while mismatches := [*await self._api_differences(session), *await self._check_replicas()]:
            if time.monotonic() > deadline:
                for text in mismatches:
                    self.fail("4 Replay reproduces the state", text)
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        pending, self._pending_acks = self._pending_acks, []
        for acked in pending:
            super().acknowledge(acked)
        self.check_allowed(self.pool)
        self._record_leader_positions()
        check_responses(self)
        # The next injection starts from this state. Keep the calls with an unknown outcome, because
        # they may still be executed.
        self.history.calls[:] = [
            call
            for call in self.history.calls
            if has_unknown_outcome(call) and call.called > self._last_check_at
        ]
        self.history.begins_after, self._last_check_at = self.pool.sequence, time.time()

    async def _api_differences(self, session: Session) -> list[str]:
        """Describe each record that differs between the API and the replayed event log."""
        differences = []
        for name in COMPARED_CLASSES:
            method = f"{name}.get_all_records"
            actual, expected = await session.call(method), self._expected_result(method)
            differences += [
                f"{name} {ref}: {differing_fields(actual.get(ref, {}), expected.get(ref, {}))}"
                for ref in sorted(actual.keys() | expected.keys())
                if actual.get(ref) != expected.get(ref)
            ]
        return differences

    def _expected_result(self, method: str) -> Any:
        """Return the JSON-RPC result of `method` for the replayed state."""
        _, message = method_table()[method]
        assert message.evaluate is not None
        assert message.request is not None
        result = finish(collect(message.evaluate(self.pool, message.request())))
        value = to_wire(result, message.returns)
        request = JsonRequest(
            call=Call(method=method, parameters=[]), request_id=1, is_version_2=False
        )
        return json.loads(encode_response(request, Success(value)))["result"]

    async def _check_replicas(self) -> list[str]:
        """Check the new records of every log replica, and describe the replicas that lag."""
        for name in self._cluster.addresses:
            await self._check_replica(name, self._cluster.state(name) / "log.sqlite")
        end = self.tail.position
        return [
            f"the log replica of {name} ends at position {at} of {end}"
            for name, at in self._checked_positions.items()
            if at < end
        ]

    async def _check_replica(self, name: str, file: Path) -> None:
        """Compare the unchecked records of one master's log replica with the event log."""
        replica = await LogReplica.open(file)
        try:
            while records := await replica.records(
                after=self._checked_positions.get(name, 0), limit=BATCH_RECORDS
            ):
                for record in records:
                    if record.position > self.tail.position:
                        return  # `follow_log` has not read this record yet.
                    self.check_replica_record(name, record.position, record.data)
                    self._checked_positions[name] = record.position
        finally:
            await replica.close()

    def _record_leader_positions(self) -> None:
        """Add the log positions that `event.from` tokens revealed to the call history."""
        tokens, self._world.tokens = self._world.tokens, []
        for token, at in tokens:
            if 0 < (sequence := sequence_of(token)) <= len(self.origins):
                self.history.record_leader_position(self.origins[sequence - 1][0], at)


def differing_fields(
    actual: dict[str, Any], expected: dict[str, Any]
) -> dict[str, tuple[Any, Any]]:
    """Return (actual, expected) for each field that differs; a missing field is None."""
    return {
        name: (actual.get(name), expected.get(name))
        for name in sorted(actual.keys() | expected.keys())
        if actual.get(name) != expected.get(name)
    }
