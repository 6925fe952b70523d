"""The event log of a pool that was installed from the package, for simulations that start from it.

The pool has the machines n1, n2 and n3, of which n1 leads. Each runs a protected QEMU guest named
"of-MACHINE", with a NIC on the bridge br0 and a disk in a shared directory. The HA timeout is 60 s.
tests/e2e/lab/test_simulated_from_log.py creates such a log.
"""

import gzip
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from pool_master.core.apply.record import apply_record
from pool_master.core.log import events as ev
from pool_master.core.log.codec import event_to_plain, events_of
from pool_master.core.log.hash_chain import LOG_FORMAT, UnsealedRecord, seal, unseal
from pool_master.core.log.json_lines import export_line, parse_export
from pool_master.core.state.pool import Pool
from shared.storage.disk_images import QCOW2_DELTA_CAPABILITY
from vmpool.simulator.runs.incident import Incident

ACTOR: Final = ev.Actor(ev.ActorKind.USER, "root")


@cache
def records() -> tuple[bytes, ...]:
    """Return the sealed records of the log, and one in which its hosts are updated from 0.2.0."""
    text = gzip.decompress(Path(__file__).with_suffix(".jsonl.gz").read_bytes())
    log = [data for data, _ in parse_export(text.splitlines())]
    events = (x.event for data in log for x in events_of(unseal(data)))
    hosts = {x.host: x for x in events if isinstance(x, ev.HostPropertiesChanged)}
    updated = [
        replace(x, capabilities=(*x.capabilities, QCOW2_DELTA_CAPABILITY)) for x in hosts.values()
    ]
    return (*log, _next_record(log[-1], updated, after_s=0.0, log_format=LOG_FORMAT))


def extended(*events: ev.Event, after_s: float = 0.0, log_format: int = LOG_FORMAT) -> list[bytes]:
    """Return the log's records, and one more with these events, `after_s` seconds later."""
    if not events:
        return list(records())
    return [*records(), _next_record(records()[-1], events, after_s=after_s, log_format=log_format)]


def _next_record(
    previous: bytes, events: Sequence[ev.Event], *, after_s: float, log_format: int
) -> bytes:
    last = unseal(previous)
    time_us = events_of(last)[-1].time_us + round(after_s * 1e6)
    recorded = [
        ev.RecordedEvent(sequence, last.term, time_us, ACTOR, "test", "test", event)
        for sequence, event in enumerate(events, last.last_sequence + 1)
    ]
    record = UnsealedRecord(
        term=last.term,
        first_sequence=last.last_sequence + 1,
        previous_hash=last.hash,
        events=list(map(event_to_plain, recorded)),
        schema_version=log_format,
    )
    return seal(record)


def installed(*events: ev.Event) -> Incident:
    """Return the pool after these further events."""
    pool = Pool()
    for data in extended(*events):
        apply_record(pool, events_of(unseal(data)))
    return Incident(pool)


def write_export(path: Path, log: list[bytes]) -> Path:
    """Write records to a file as `vmpool log export` does, and return its path."""
    path.write_bytes(b"".join(export_line(n, data) + b"\n" for n, data in enumerate(log, 1)))
    return path
