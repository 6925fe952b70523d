"""The sizes of the realistic pool (tests/support/realistic_pool.py), its log, and a cached state."""

import argparse
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

from pool_master.core.log.hash_chain import unseal
from pool_master.core.state.pool import Pool
from pool_master.core.state.savepoint import SAVEPOINT_SCHEMA, decode_pool, encode_pool
from pool_master.shell.archive.records import ReplicaRecord, replica_record
from pool_master.shell.log.follower import REPLICA_BATCH_RECORDS_MAX
from pool_master.shell.log.replica import LogReplica, Savepoint
from shared.process.files import write_atomically
from tests.support.realistic_pool import PoolLog, realistic_log, realistic_pool
from vmpool.simulator.world.cluster import START_TIME, host_uuid

CACHE: Final = Path(__file__).parents[2] / "build" / "bench"


class Size(NamedTuple):
    hosts: int
    vms: int

    def __str__(self) -> str:
        return f"{self.hosts} hosts, {self.vms:,} VMs"


LARGEST: Final = Size(100, 5_000)
SMALL: Final = Size(3, 50)


def parse_size(text: str) -> Size:
    """Parse the command-line argument HOSTS/VMS."""
    hosts, _, vms = text.partition("/")
    if not (hosts.isdecimal() and vms.isdecimal() and SMALL.hosts <= int(hosts) <= int(vms)):
        raise argparse.ArgumentTypeError(
            f"invalid size {text}: use HOSTS/VMS, with at least 3 hosts and one VM for each"
        )
    return Size(int(hosts), int(vms))


def add_size_option(parser: argparse.ArgumentParser, default: Size = LARGEST) -> None:
    parser.add_argument(
        "--size", type=parse_size, default=default, metavar="HOSTS/VMS", help=f"default: {default}"
    )


def cached_savepoint(size: Size) -> bytes:
    """Return the encoded state of the realistic pool, and build it if CACHE lacks it.

    Delete CACHE after a change to the builder.
    """
    path = CACHE / f"{size.hosts}-{size.vms}-schema{SAVEPOINT_SCHEMA}.savepoint"
    if not path.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        write_atomically(path, encode_pool(realistic_pool(*size)))
    return path.read_bytes()


def cached_pool(size: Size) -> Pool:
    """Return a new copy of the realistic pool's state."""
    return decode_pool(cached_savepoint(size))


def pool_log(size: Size, now: datetime = START_TIME) -> PoolLog:
    """Build the realistic pool's event log, which is not cached."""
    return realistic_log([host_uuid(n) for n in range(1, size.hosts + 1)], size.vms, now=now)


def replica_records(log: PoolLog) -> list[ReplicaRecord]:
    return [replica_record(n, unseal(x), x) for n, x in enumerate(log.sealed_records(), 1)]


async def write_replica(
    path: Path, records: list[ReplicaRecord], savepoint: Savepoint | None = None
) -> None:
    """Create a log replica that has no index of its events."""
    replica = await LogReplica.open(path)
    for first in range(0, len(records), REPLICA_BATCH_RECORDS_MAX):
        await replica.append(records[first : first + REPLICA_BATCH_RECORDS_MAX], [])
    if savepoint:
        await replica.save_savepoint(savepoint)
    await replica.close()
