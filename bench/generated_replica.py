"""Generates a master's log replica of any length.

The replica gets the same rows that a master would write, but in large transactions, which is much
faster.
"""

import asyncio
import functools
import gc
import re
import sqlite3
import time
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from msgspec import Raw

from bench.generated_log import ACTOR, initial_events, life_cycle, vm_created_event
from pool_master.core.apply.record import apply_record
from pool_master.core.log import events as ev
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.hash_chain import GENESIS_HASH, LOG_FORMAT
from pool_master.core.state.alert import ALERTS_MAX
from pool_master.core.state.pool import Pool
from pool_master.shell.log.follower import index_row
from pool_master.shell.log.replica import LogReplica
from shared.protocol.codec import encode
from shared.xenapi.refs import REF_PREFIX, derive, derive_ref

VMS = 1_000
# The number of events that a busy pool commits in one log record.
RECORD_EVENTS = 3
CYCLE_EVENTS = len(life_cycle(0, 1))
# How many times all VMs start and stop in one transaction.
CHUNK_CYCLES = 60
# A busy pool: 10 million events a year.
US_PER_EVENT = 365 * 24 * 3_600 * 1_000_000 // 10_000_000
FIRST_US = 1_700_000_000_000_000
# The encoded timestamp and command ID of a template, which serve as placeholders.
TIMESTAMP, COMMAND = encode(FIRST_US), encode("command")
FIRST_EVENTS = VMS + len(initial_events())
# Each of these events creates an alert. When there are too many alerts, it also deletes the oldest.
ALERT_EVENTS = ("VmStarted", "VmHalted")
ALERTS_DELETED_PER_BATCH = ALERTS_MAX // 10


class Template(NamedTuple):
    """An encoded event with placeholders, from which many similar events are generated.

    Attributes:
        name: the event type.
        about: the roles or references of the objects under which the event is indexed.
        pieces: the encoded event, split so that each placeholder is a separate piece.
    """

    name: str
    about: tuple[str, ...]
    pieces: list[bytes]


def templates(
    events: list[ev.Event], about: list[tuple[str, ...]], placeholders: Iterable[bytes] = ()
) -> list[Template]:
    """Encode events as templates, with `about[i]` as the indexed objects of `events[i]`.

    The timestamp and the command ID are always placeholders, in addition to `placeholders`.
    """
    cut = re.compile(b"(" + b"|".join(map(re.escape, (TIMESTAMP, COMMAND, *placeholders))) + b")")
    result = []
    for event, roles in zip(events, about, strict=True):
        recorded = RecordedEvent(0, 1, FIRST_US, ACTOR, "command", "VM.start_on", event)
        pieces = cut.split(encode(event_to_plain(recorded)))
        result.append(Template(type(event).__name__, roles, pieces))
    return result


class ReplicaWriter:
    """Appends generated log records to a log replica, buffering the rows until `save`."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        last = database.execute(
            "SELECT position, last_sequence, hash FROM records ORDER BY position DESC LIMIT 1"
        ).fetchone()
        self.position, self.sequence, self.hash = last or (0, 0, GENESIS_HASH)
        self._alert_count = max(0, self.sequence - FIRST_EVENTS) // CYCLE_EVENTS * len(ALERT_EVENTS)
        self._records: list[tuple[object, ...]] = []
        self._events: list[tuple[object, ...]] = []
        self._objects: list[tuple[str, int]] = []

    def add(
        self, event_templates: list[Template], refs: dict[str, str], values: dict[bytes, bytes]
    ) -> None:
        """Buffer the log records and index rows for one event from each template.

        Args:
            event_templates: the events to add, in order.
            refs: the object reference for each role in `Template.about`.
            values: the encoded value for each placeholder. The timestamp and command ID are added.
        """
        for start in range(0, len(event_templates), RECORD_EVENTS):
            first, time_us = self.sequence + 1, FIRST_US + self.sequence * US_PER_EVENT
            values[TIMESTAMP] = encode(time_us)
            plain = []
            self.position += 1
            for name, about, pieces in event_templates[start : start + RECORD_EVENTS]:
                self.sequence += 1
                command = f"c{self.sequence}"
                values[COMMAND] = encode(command)
                plain.append(Raw(b"".join([values.get(piece, piece) for piece in pieces])))
                row = (self.sequence, self.position, time_us, name, ACTOR.kind.value, ACTOR.name)
                self._events.append((*row, command, "VM.start_on", ""))
                self._objects += [(refs.get(role, role), self.sequence) for role in about]
                if name in ALERT_EVENTS:
                    self._alert_count += 1
                    touched = [self._alert_count]
                    if (
                        self._alert_count > ALERTS_MAX
                        and self._alert_count % ALERTS_DELETED_PER_BATCH == 1
                    ):
                        oldest = self._alert_count - ALERTS_MAX
                        touched += range(oldest, oldest + ALERTS_DELETED_PER_BATCH)
                    self._objects += [(_alert_ref(number), self.sequence) for number in touched]
            # Equivalent to `seal`, but for events that are already encoded.
            body = encode((LOG_FORMAT, 1, first, self.hash, plain))
            digest = sha256(body).digest()
            data = encode((body, digest))
            self._records.append((self.position, first, self.sequence, 1, self.hash, digest, data))
            self.hash = digest

    def save(self) -> None:
        """Write the buffered rows to the log replica in one transaction."""
        self._database.execute("BEGIN")
        self._objects.sort()
        for table, rows in (
            ("records", self._records),
            ("events", self._events),
            ("event_objects", self._objects),
        ):
            placeholders = ", ".join("?" * len(rows[0]))
            self._database.executemany(f"INSERT INTO {table} VALUES ({placeholders})", rows)
            rows.clear()
        self._database.execute("COMMIT")


def indexed_objects(events: list[ev.Event]) -> list[tuple[str, ...]]:
    """Return, for each event, the references of the objects under which it is indexed.

    The events are applied to an empty pool, so they must start at the beginning of a log.
    """
    pool = Pool()
    rows = []
    for sequence, event in enumerate(events, 1):
        recorded = RecordedEvent(sequence, 1, FIRST_US, ACTOR, "", "", event)
        (touched,) = apply_record(pool, [recorded])
        rows.append(index_row(1, recorded, touched).object_refs)
    return rows


def cycle_refs(number: int, cycle: int) -> dict[str, str]:
    """Return the references and UUIDs in the events of one VM life cycle, by role."""
    start, stop = (derive_ref(f"{number}/{cycle}", kind) for kind in ("start", "stop"))
    return {
        "VM": derive_ref(f"vm{number}", "VM"),
        "VM_metrics": derive_ref(f"vm{number}", "VM_metrics"),
        "start": start,
        "stop": stop,
        "start uuid": derive(start, "uuid"),
        "stop uuid": derive(stop, "uuid"),
    }


def _alert_ref(number: int) -> str:
    """Return the reference of the `number`th alert in the log, counting from 1."""
    cycle, is_second = divmod(number - 1, len(ALERT_EVENTS))
    sequence = FIRST_EVENTS + cycle * CYCLE_EVENTS + (6 if is_second else 2)
    return f"{REF_PREFIX}{_vm_uuid_prefix(cycle % VMS)}-0000-8001-8000-{sequence:012x}"


@functools.cache
def _vm_uuid_prefix(number: int) -> str:
    return derive(f"vm{number}", "VM")[:8]


def generate_replica(directory: Path, events: int, seconds: float) -> dict[str, float]:
    """Create or extend log.sqlite in `directory`, up to at least `events` events.

    Generation stops early once `seconds` have elapsed, and a later call continues it.

    Returns:
        The total numbers of events and records, and the CPU time per new event in microseconds.
    """
    if not (directory / "log.sqlite").exists():
        asyncio.run(create_replica(directory))
    database = sqlite3.connect(directory / "log.sqlite", isolation_level=None)
    for setting in ("journal_mode=OFF", "synchronous=OFF", "cache_size=-3000000"):
        database.execute(f"PRAGMA {setting}")
    for index in ("events_by_time", "events_by_actor", "events_by_address"):
        database.execute(f"DROP INDEX IF EXISTS {index}")  # Rebuilding it afterwards is faster.
    writer, deadline, began = (
        ReplicaWriter(database),
        time.monotonic() + seconds,
        time.process_time(),
    )
    before = writer.sequence
    if not before:
        first: list[ev.Event] = [*initial_events(), *map(vm_created_event, range(VMS))]
        writer.add(templates(first, indexed_objects(first)), {}, {})
    gc.disable()
    roles = {ref: role for role, ref in cycle_refs(0, 1).items()}
    indexed = indexed_objects([*initial_events(), vm_created_event(0), *life_cycle(0, 1)])[
        -CYCLE_EVENTS:
    ]
    about = [tuple(roles.get(ref, ref) for ref in refs if "-8001-" not in ref) for refs in indexed]
    cycle = (writer.sequence - VMS) // (VMS * CYCLE_EVENTS)
    while writer.sequence < events and time.monotonic() < deadline:
        for _ in range(CHUNK_CYCLES):
            cycle += 1
            placeholders = {role: encode(ref) for role, ref in cycle_refs(0, cycle).items()}
            cycle_templates = templates(life_cycle(0, cycle), about, placeholders.values())
            for number in range(VMS):
                refs = cycle_refs(number, cycle)
                writer.add(
                    cycle_templates, refs, {placeholders[role]: encode(refs[role]) for role in refs}
                )
        writer.save()
    database.close()
    return {
        "events": writer.sequence,
        "records": writer.position,
        "cpu_us_per_event": (time.process_time() - began) * 1e6 / max(1, writer.sequence - before),
    }


async def create_replica(directory: Path) -> None:
    """Create an empty log.sqlite in `directory`."""
    replica = await LogReplica.open(directory / "log.sqlite")
    await replica.close()
