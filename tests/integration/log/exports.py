"""Signed exports and checkpoints of test logs."""

from datetime import UTC, datetime

from pool_master.core.log.hash_chain import hash_of, unseal
from pool_master.core.log.json_lines import export_line
from pool_master.shell.log.integrity.checkpoints import (
    Checkpoint,
    ParsedCheckpoints,
    sign_checkpoint,
)
from pool_master.shell.log.integrity.proofs import TreeHead, sign_note
from pool_master.shell.log.integrity.verify_export import VerifiedExport, verify_export
from shared.messaging.nkeys import Nkey
from tests.support.signed_logs import (
    KEY,
    POOL_NAME,
    TRUSTED,
    events,
    leaves,
    records,
    reference_root,
)
from vmpool.cli.log.export import sign_export

LOG = records(events(40))
EARLIER = datetime(2020, 1, 1, tzinfo=UTC)
Lines = list[bytes]


def exported(log: list[bytes], key: Nkey | None = KEY) -> Lines:
    signature = key and sign_export(key, len(log), log[-1], pool="pool", master="master1")
    lines = [export_line(position, data) for position, data in enumerate(log, 1)]
    return [*lines[:-1], export_line(len(log), log[-1], signature)]


def checkpoint(record: int, log: list[bytes] = LOG, time: datetime = EARLIER) -> Checkpoint:
    size = unseal(log[record - 1]).last_sequence
    head = TreeHead(origin=POOL_NAME, size=size, root=reference_root(leaves(log[:record])))
    unsigned = Checkpoint(
        pool="pool",
        master="master1",
        time=time,
        record=record,
        event=size,
        hash=hash_of(log[record - 1]).hex(),
        key="",
        note=sign_note(head, KEY, name=POOL_NAME),
    )
    return sign_checkpoint(unsigned, KEY)


def verified(lines: Lines, *given: Checkpoint, allow_partial: bool = False) -> VerifiedExport:
    return verify_export(lines, [TRUSTED], ParsedCheckpoints(given), allow_partial=allow_partial)
