"""Measures the Merkle tree of a long event log: its build, a restart, and inclusion proofs.

Usage: python -m bench.proofs DIRECTORY [--events 10000000]

The log has three events in each record. Its first 100,000 records are archived. The log replica has
no index, which the tree does not use. A later run reuses the replica.

For comparison, the CPU time of a real master for each event is measured too.
"""

import argparse
import asyncio
import random
import sqlite3
import time
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.generated_log import ACTOR, initial_events
from bench.generated_replica import FIRST_US, RECORD_EVENTS, life_cycle
from bench.long_log import print_json
from bench.scale.cluster import process_cpu_s
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.hash_chain import GENESIS_HASH, UnsealedRecord, hash_of, seal
from pool_master.shell.log.integrity.proofs import TrustedKey, verify_proof
from pool_master.shell.log.integrity.tree_builder import TREE_FILE_NAME, LogTree
from pool_master.shell.log.replica import LogReplica
from shared.messaging.nkeys import Nkey
from tests.support.pool import running_pool
from tests.support.vms import halted_vm

ARCHIVED_RECORDS = 100_000
PROOFS = 100
LIFE_CYCLES = 200


async def generate(path: Path, events: int) -> None:
    """Create a log replica with at least `events` events."""
    created, *repeated = (
        event_to_plain(RecordedEvent(0, 1, FIRST_US, ACTOR, "command", "VM.start", event))
        for event in (initial_events()[0], *life_cycle(0, 1))
    )
    replica, stream, previous = await LogReplica.open(path), cycle(repeated), GENESIS_HASH
    count = -(-events // RECORD_EVENTS)
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("PRAGMA synchronous=OFF")
        for position in range(1, count + 1):
            batch, last = list(islice(stream, RECORD_EVENTS)), position * RECORD_EVENTS
            batch[0], first = created if position == 1 else batch[0], last - RECORD_EVENTS + 1
            data = seal(
                UnsealedRecord(term=1, first_sequence=first, previous_hash=previous, events=batch)
            )
            row = (position, first, last, 1, previous, hash_of(data), data)
            database.execute("INSERT INTO records VALUES (?, ?, ?, ?, ?, ?, ?)", row)
            previous = hash_of(data)
        archived = min(ARCHIVED_RECORDS, count // 2)
        rows = database.execute("SELECT data FROM records WHERE position <= ?", (archived,))
        replica.archive.write(1, [data for (data,) in rows])
    await replica.drop_archived(archived)
    await replica.close()


async def measure_build(tree: LogTree) -> int:
    """Build the tree without pauses, print the CPU time, and return the number of events."""
    began, batches_s = time.process_time(), []
    while True:
        batch_began = time.thread_time()
        if not await tree.update():
            break
        batches_s.append(time.thread_time() - batch_began)
    took_s, size = time.process_time() - began, (await tree.sign()).head.size
    print_json(
        events=size,
        build_cpu_s=took_s,
        cpu_us_per_event=took_s / size * 1e6,
        batches=len(batches_s),
        longest_batch_ms=max(batches_s) * 1e3,
    )
    return size


async def measure_proof(tree: LogTree, key: Nkey, sequence: int) -> tuple[float, float, int]:
    """Create and verify a proof; return the elapsed and the CPU milliseconds, and its bytes."""
    began, cpu_began = time.monotonic(), time.process_time()
    proof = (await tree.prove(sequence)).text.encode()
    verify_proof(proof, [TrustedKey(key.public)])
    return (time.monotonic() - began) * 1e3, (time.process_time() - cpu_began) * 1e3, len(proof)


async def measure(directory: Path, events: int) -> None:
    """Print the cost of the build, of the first proof after a restart, and of later proofs."""
    path, file, key = directory / "log.sqlite", directory / TREE_FILE_NAME, Nkey.generate()
    if not path.exists():
        await generate(path, events)
    file.unlink(missing_ok=True)
    replica = await LogReplica.open(path)
    size = await measure_build(LogTree(replica, key, file))
    tree, choose = LogTree(replica, key, file), random.Random(0).randint
    first_ms, first_cpu_ms, _ = await measure_proof(tree, key, size // 2)
    print_json(file_mib=file.stat().st_size / 2**20, first_ms=first_ms, first_cpu_ms=first_cpu_ms)
    for last in (min(ARCHIVED_RECORDS * RECORD_EVENTS, size // 2), size):
        results = [await measure_proof(tree, key, choose(1, last)) for _ in range(PROOFS)]
        elapsed, cpu, sizes = zip(*results, strict=True)
        print_json(
            among_first=last,
            slowest_ms=max(elapsed),
            mean_cpu_ms=sum(cpu) / PROOFS,
            largest_bytes=max(sizes),
        )
    await replica.close()


def measure_master() -> None:
    """Print the CPU time per event of a master that starts and stops a simulated VM."""
    with (
        TemporaryDirectory() as directory,
        running_pool(Path(directory), hosts=1) as pool,
        pool.session() as xenapi,
    ):
        vm, pid = halted_vm(xenapi, "bench"), pool.pids["master"]
        first, began = int(xenapi.event.get_current_id()), process_cpu_s(pid)
        for _ in range(LIFE_CYCLES):
            xenapi.VM.start(vm, False, False)
            xenapi.VM.hard_shutdown(vm)
        took_s, events = process_cpu_s(pid) - began, int(xenapi.event.get_current_id()) - first
    print_json(master_events=events, master_cpu_us_per_event=took_s / events * 1e6)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.proofs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("directory", type=Path)
    parser.add_argument("--events", type=int, default=10_000_000)
    arguments = parser.parse_args()
    asyncio.run(measure(arguments.directory, arguments.events))
    measure_master()


if __name__ == "__main__":
    main()
