"""Measures the cost of a long event log, before and after old records are archived.

Usage: python -m bench.long_log DIRECTORY OPTION

    --seconds 300       generate a log replica of 10 million events; resumes an earlier run
    --start             load the replica, as a master does when it starts
    --archive 500000    archive all records except the last 500000
    --stream 500000     load the last records into a nats-server, and time its restart
    --verify            verify the whole log with that server, like `vmpool log verify`
    --at 500000         rebuild the pool state as of this event

The log is that of a pool with 1,000 VMs that start and stop continuously. The replica gets the same
rows that a master writes, but in large transactions, because it would otherwise take hours.
"""

import argparse
import asyncio
import gc
import json
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from bench.generated_log import ACTOR, initial_events
from bench.generated_replica import (
    CYCLE_EVENTS,
    FIRST_US,
    RECORD_EVENTS,
    US_PER_EVENT,
    VMS,
    generate_replica,
)
from pool_master.__main__ import GC_THRESHOLDS
from pool_master.core.apply.record import apply_record
from pool_master.core.log import events as ev
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.hash_chain import UnsealedRecord, seal
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, seal_savepoint
from pool_master.shell.archive.records import ReplicaRecord
from pool_master.shell.audit.past_state import PoolHistory
from pool_master.shell.leader.archiving import archive_old_records
from pool_master.shell.leader.savepoints import NoStream
from pool_master.shell.log.follower import Follower, decode_events
from pool_master.shell.log.replica import LogReplica, Savepoint
from pool_master.shell.log.replica_verify import verify_derived_data
from pool_master.shell.log.stream import JetStreamLog
from pool_master.shell.log.verify import verify
from shared.messaging.jetstream import JetStream
from shared.messaging.nats_bus import NatsBus, connect
from shared.messaging.topics import Topics

# Replaying only this many cycles gives the same state as the whole log, apart from counters.
LAST_CYCLES = 10
STORE = "nats"
TOPICS = Topics("bench")


async def save_savepoint(replica: LogReplica) -> None:
    """Write a savepoint for the end of the log replica, without replaying the whole log.

    Only the creation of the VMs and the last LAST_CYCLES life cycles are replayed.
    """
    tail = await replica.tail()
    assert tail is not None
    pool = Pool()
    created_records = -(-(VMS + len(initial_events())) // RECORD_EVENTS)
    last_records = LAST_CYCLES * VMS * CYCLE_EVENTS // RECORD_EVENTS
    for first, count in ((0, created_records), (tail.position - last_records, last_records)):
        position = first
        while position < first + count:
            for record in await replica.records(after=position, limit=first + count - position):
                apply_record(pool, decode_events(record.data))
                position = record.position
    savepoint = Savepoint(
        position=tail.position,
        sequence=tail.last_sequence,
        schema=SAVEPOINT_SCHEMA,
        data=seal_savepoint(pool, tail.hash),
    )
    await replica.save_savepoint(savepoint)


async def measure_start(directory: Path) -> None:
    """Load the log replica as a starting master does, and print the CPU time and sizes.

    If the replica has no savepoint, one is written, and the measurement runs in a new process.
    """
    replica = await LogReplica.open(directory / "log.sqlite")
    if await replica.latest_savepoint() is None:
        await save_savepoint(replica)
        await replica.close()
        measure_start_in_subprocess(directory)
        return
    # CPU time does not depend on other load on the machine.
    began = time.process_time()
    follower = Follower(NoStream(), replica)
    await follower.load_replica()
    took_s = time.process_time() - began
    await replica.close()
    print_json(
        events=follower.pool.sequence,
        start_cpu_s=took_s,
        resident_mib=_peak_rss_mib("self"),
        **disk_usage(directory),
    )


def measure_start_in_subprocess(directory: Path) -> None:
    """Run `--start` in a new process, so that its peak memory covers only the start."""
    argv = [sys.executable, "-m", "bench.long_log", str(directory), "--start"]
    subprocess.run(argv, check=True)


def _peak_rss_mib(process: str) -> float:
    """Return the peak resident memory of a process, given as a PID or as "self"."""
    # ru_maxrss is unsuitable, because a process inherits it from its parent.
    status = Path(f"/proc/{process}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


def disk_usage(directory: Path) -> dict[str, float]:
    """Return the used and the free space in the log replica, and the archive size, in MiB.

    SQLite reuses the free space for later records.
    """
    database = sqlite3.connect(directory / "log.sqlite")
    pages, free, page_bytes = (
        database.execute(f"PRAGMA {name}").fetchone()[0]
        for name in ("page_count", "freelist_count", "page_size")
    )
    database.close()
    archive = sum(path.stat().st_size for path in (directory / "archive").glob("*"))
    mib = 1 << 20
    return {
        "copy_mib": (pages - free) * page_bytes / mib,
        "copy_free_mib": free * page_bytes / mib,
        "archive_mib": archive / mib,
    }


async def measure_archiving(directory: Path, retained: int) -> None:
    """Archive all but the last `retained` records, and print the CPU time and sizes."""
    replica = await LogReplica.open(directory / "log.sqlite")
    began = time.process_time()
    end = await archive_old_records(replica, retained=retained)
    took_s = time.process_time() - began
    await replica.close()
    print_json(archived_records=end, archive_cpu_s=took_s, **disk_usage(directory))


async def measure_server_start(directory: Path, count: int) -> None:
    """Load the last `count` records into a nats-server, and print the cost of a restart.

    The server is restarted twice: after a clean stop, and after a kill.
    """
    server = _start_server(directory)
    bus = await connect([_URL], name="bench")
    await bus.ensure_streams(TOPICS)
    replica = await LogReplica.open(directory / "log.sqlite")
    tail = await replica.tail()
    await replica.close()
    assert tail is not None
    await bus.begin_log_after(TOPICS, tail.position - count)
    sent = 0
    for data in (*_last_records(directory, count), _archive_record(tail, tail.position - count)):
        await bus.send(TOPICS.log, data)
        sent += 1
        if sent % 5_000 == 0:
            await _wait_until_stored(bus, sent)
    await _wait_until_stored(bus, sent)
    await bus.close()
    for end in (server.terminate, None):
        (end or server.kill)()
        server.wait()
        began = time.monotonic()
        server = _start_server(directory)
        bus = await connect([_URL], name="bench", timeout_s=300.0)
        await _wait_until_stored(bus, sent)
        took_s = time.monotonic() - began
        await bus.close()
        size = sum(path.stat().st_size for path in (directory / STORE).rglob("*") if path.is_file())
        print_json(
            records=sent,
            was_killed=float(end is None),
            server_start_s=took_s,
            server_mib=_peak_rss_mib(str(server.pid)),
            stream_mib=size / (1 << 20),
        )
    server.kill()
    server.wait()


def _archive_record(tail: ReplicaRecord, archived: int) -> bytes:
    """Return a log record that follows `tail` and marks the log as archived up to a position."""
    sequence = tail.last_sequence + 1
    event = ev.RecordsArchived(record=archived)
    recorded = RecordedEvent(sequence, 1, FIRST_US + sequence * US_PER_EVENT, ACTOR, "", "", event)
    return seal(
        UnsealedRecord(
            term=1,
            first_sequence=sequence,
            previous_hash=tail.hash,
            events=[event_to_plain(recorded)],
        )
    )


async def measure_verification(directory: Path) -> None:
    """Verify the whole event log, and print the CPU time and the number of findings.

    The stream, the log replica and the archive are compared first. Then the replica's index and
    savepoints are checked.
    """
    server = _start_server(directory)
    bus = await connect([_URL], name="bench", timeout_s=300.0)
    replica = await LogReplica.open(directory / "log.sqlite")
    began = time.process_time()
    report = await verify(JetStreamLog(bus, TOPICS), replica)
    records_s = time.process_time() - began
    print_json(records=report.stream.position, archived=report.archived, verify_cpu_s=records_s)
    derived_findings = await verify_derived_data(replica)
    print_json(
        findings=len(report.findings) + len(derived_findings),
        verify_made_cpu_s=time.process_time() - began - records_s,
        resident_mib=_peak_rss_mib("self"),
    )
    await replica.close()
    await bus.close()
    server.terminate()
    server.wait()


async def measure_past_state(directory: Path, event: int) -> None:
    """Rebuild the pool state as of about the `event`th event, and print the cost."""
    replica = await LogReplica.open(directory / "log.sqlite")
    began = time.process_time()
    past = PoolHistory(replica)
    found = await past.query_at(event // RECORD_EVENTS, lambda pool: pool.sequence)
    print_json(
        event=found, look_back_cpu_s=time.process_time() - began, resident_mib=_peak_rss_mib("self")
    )
    await replica.close()


_PORT = 45_223
_URL = f"nats://127.0.0.1:{_PORT}"


def _start_server(directory: Path) -> subprocess.Popen[bytes]:
    binary = Path(sys.executable).with_name("nats-server")
    argv = [binary, "-js", "-sd", directory / STORE, "-a", "127.0.0.1", "-p", str(_PORT)]
    return subprocess.Popen(argv, stderr=subprocess.DEVNULL)


def _last_records(directory: Path, count: int) -> Iterator[bytes]:
    database = sqlite3.connect(directory / "log.sqlite")
    (last,) = database.execute("SELECT max(position) FROM records").fetchone()
    for (data,) in database.execute(
        "SELECT data FROM records WHERE position > ? ORDER BY position", (last - count,)
    ):
        yield data
    database.close()


async def _wait_until_stored(bus: NatsBus, count: int) -> None:
    """Wait until the event log's stream contains at least `count` messages."""
    name = f"STREAM.INFO.{TOPICS.log_stream}"
    while True:
        info = await JetStream(bus).api(name, {}, timeout_s=300.0)
        if info["state"]["messages"] >= count:
            return
        await asyncio.sleep(0.005)


def print_json(**values: float) -> None:
    print(json.dumps({name: round(value, 2) for name, value in values.items()}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.long_log",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("directory", type=Path)
    parser.add_argument("--events", type=int, default=10_000_000)
    parser.add_argument("--seconds", type=float, default=1e9)
    parser.add_argument("--start", action="store_true")
    parser.add_argument("--archive", type=int, metavar="RETAINED", default=0)
    parser.add_argument("--stream", type=int, metavar="RECORDS", default=0)
    parser.add_argument("--verify", action="store_true")
    parser.add_argument("--at", type=int, metavar="EVENT", default=0)
    arguments = parser.parse_args()
    gc.set_threshold(*GC_THRESHOLDS)  # as a master does
    arguments.directory.mkdir(parents=True, exist_ok=True)
    if arguments.start:
        asyncio.run(measure_start(arguments.directory))
    elif arguments.archive:
        asyncio.run(measure_archiving(arguments.directory, arguments.archive))
    elif arguments.stream:
        asyncio.run(measure_server_start(arguments.directory, arguments.stream))
    elif arguments.verify:
        asyncio.run(measure_verification(arguments.directory))
    elif arguments.at:
        asyncio.run(measure_past_state(arguments.directory, arguments.at))
    else:
        print_json(**generate_replica(arguments.directory, arguments.events, arguments.seconds))


if __name__ == "__main__":
    main()
