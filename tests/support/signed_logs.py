"""Event logs of any length, with their Merkle trees, for the tests of proofs and exports."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from hashlib import sha256
from itertools import cycle, islice
from pathlib import Path

from pool_master.core.log import events as ev
from pool_master.core.log.codec import event_to_plain
from pool_master.core.log.hash_chain import (
    GENESIS_HASH,
    UnsealedRecord,
    hash_of,
    is_foreign,
    seal,
    unseal,
)
from pool_master.shell.archive.records import archived_record
from pool_master.shell.log.integrity.proofs import TrustedKey
from pool_master.shell.log.integrity.tree_builder import TREE_FILE_NAME, LogTree
from pool_master.shell.log.replica import LogReplica
from shared.messaging.nkeys import Nkey
from shared.xenapi.refs import HostRef, PoolRef
from tests.golden.samples import samples
from tests.support.facts import ALICE, BEGINNING_US

KEY = Nkey.generate()
POOL_NAME = "vmpool/pool-uuid"
TRUSTED = TrustedKey(KEY.public, POOL_NAME)
RESTORED = ev.PoolRestored(pool=PoolRef("p"))
# One event of each type.
SAMPLES = [recorded.event for recorded in samples().values()]


def events(count: int, *, uuid: str = "pool-uuid") -> list[ev.Event]:
    """Return the first `count` events of a pool."""
    created = ev.PoolCreated(pool=PoolRef("p"), uuid=uuid, name_label="pool")
    return [created, *(ev.HostEnabled(host=HostRef(f"h{n}")) for n in range(2, count + 1))]


def records(all_events: Iterable[ev.Event], sizes: Iterable[int] = (1, 3, 7)) -> list[bytes]:
    """Return a log with these events. The numbers of events per record cycle through `sizes`."""
    plain = (
        event_to_plain(ev.RecordedEvent(0, 1, BEGINNING_US, ALICE, "c1", "a test", event))
        for event in all_events
    )
    sealed: list[bytes] = []
    sequence = 1
    for size in cycle(sizes):
        if not (batch := list(islice(plain, size))):
            break
        previous = hash_of(sealed[-1]) if sealed else GENESIS_HASH
        record = UnsealedRecord(
            term=1, first_sequence=sequence, previous_hash=previous, events=batch
        )
        sealed.append(seal(record))
        sequence += len(batch)
    return sealed


def leaves(log: Iterable[bytes]) -> list[bytes]:
    """Return the leaves of a log, without using the code under test."""
    stored = [bytes(event) for data in log if not is_foreign(data) for event in unseal(data).events]
    return [sequence.to_bytes(8, "big") + event for sequence, event in enumerate(stored, 1)]


def reference_root(all_leaves: list[bytes]) -> bytes:
    """Return the Merkle tree hash, computed as RFC 6962, section 2.1 defines it."""
    if len(all_leaves) == 1:
        return sha256(b"\0" + all_leaves[0]).digest()
    split = 1 << (len(all_leaves) - 1).bit_length() - 1
    left, right = reference_root(all_leaves[:split]), reference_root(all_leaves[split:])
    return sha256(b"\1" + left + right).digest()


async def append_missing(replica: LogReplica, log: list[bytes]) -> None:
    """Append the records of `log` that follow the end of the replica."""
    tail = await replica.tail()
    rows = [archived_record(position, data) for position, data in enumerate(log, 1)]
    await replica.append(rows[tail.position if tail else 0 :], [])


@asynccontextmanager
async def open_tree(directory: Path, log: list[bytes]) -> AsyncIterator[tuple[LogTree, LogReplica]]:
    """Yield the tree and the replica of a master that has just started, and has copied `log`."""
    replica = await LogReplica.open(directory / "log.sqlite")
    try:
        await append_missing(replica, log)
        yield LogTree(replica, KEY, directory / TREE_FILE_NAME), replica
    finally:
        await replica.close()


async def build(tree: LogTree) -> None:
    """Run the tree's periodic job until the tree is complete."""
    while await tree.update():
        pass
