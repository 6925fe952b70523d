"""Verifies an export of the event log in the `records` format, without the pool.

Problem: an export that was cut off at the end of a line still has a valid hash chain. So does one
that was rewritten as a whole. Readers also rely on the readable events, which no hash covers.

Mechanism: `vmpool log export` signs its last record with the master's key. An export is valid only
if a trusted key has signed its last record, and if each line is the rendering of its own bytes.
Checkpoints from before the export show that the history was not replaced before it was exported.

Safety: the signature of an export is marked as such, so a periodic checkpoint cannot be attached to
a truncated export in its place.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

import msgspec

from pool_master.core.log.hash_chain import EMPTY_TAIL, Tail
from pool_master.core.log.json_lines import (
    ExportLine,
    InvalidExport,
    check_readable_fields,
    read_export,
)
from pool_master.core.log.merkle_tree import EventTree
from pool_master.shell.log.integrity.checkpoints import Checkpoint, HistoryComparison
from pool_master.shell.log.integrity.proofs import (
    InvalidProof,
    TrustedKey,
    key_name_of,
    verify_note,
)
from shared.protocol.codec import DecodeError

# An export may lack the records of a checkpoint that seems this much older than the export, because
# the masters' clocks differ and a log replica lags behind.
TIME_TOLERANCE: Final = timedelta(minutes=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifiedExport:
    """The result of a successful verification.

    Attributes:
        pool: the pool's key name, `vmpool/UUID`.
        tail: the end of the export.
        signature: the checkpoint that covers the last record.
        confirmed: the number of given checkpoints that match, and `last_confirmed` the last of them.
        newer: the number of given checkpoints for records that were appended after the export.
    """

    pool: str
    tail: Tail
    signature: Checkpoint
    confirmed: int
    last_confirmed: Checkpoint | None
    newer: int


def verify_export(
    lines: Iterable[bytes], keys: Sequence[TrustedKey], checkpoints: Sequence[Checkpoint] = ()
) -> VerifiedExport:
    """Verify the lines of an export. `checkpoints` must have valid signatures by `keys`.

    Raises:
        InvalidExport: the export is empty, changed, incomplete, or not signed by one of `keys`.
    """
    comparison, tree = HistoryComparison(checkpoints), EventTree()
    pool, tail, signature = "", EMPTY_TAIL, None
    for line in read_export(lines):
        embedded = check_readable_fields(line)
        if line.record is None:
            continue
        if not pool:
            pool, keys = _keys_for_pool(line, keys)
        tail, signature = line.tail, _embedded_checkpoint(line, embedded)
        for event in line.record.events:
            tree.append(event)
        for checkpoint in comparison.compare(tail.position, tail.hash):
            _check_note(checkpoint, tree)
        if differing := comparison.contradicted:
            raise InvalidExport(
                f"history was replaced: record {differing.record} differs from the checkpoint "
                f"signed by {differing}; {comparison.confirmed_summary}"
            )
    if not pool:
        raise InvalidExport("the export is empty")
    later = [each for each in checkpoints if each.record > tail.position]
    return VerifiedExport(
        pool=pool,
        tail=tail,
        signature=_final_signature(tail, signature, keys, comparison=comparison, later=later),
        confirmed=comparison.confirmed,
        last_confirmed=comparison.last_confirmed,
        newer=len(later),
    )


def _keys_for_pool(first: ExportLine, keys: Sequence[TrustedKey]) -> tuple[str, list[TrustedKey]]:
    """Return the key name of the exported pool, and the keys that are trusted for that pool."""
    assert first.record is not None
    try:
        pool = key_name_of(first.record)
    except DecodeError as error:
        raise InvalidExport(f"line {first.number}: {error}") from error
    usable = [key for key in keys if key.name in {"", pool}]
    if keys and not usable:
        raise InvalidExport(f"it belongs to the pool {pool}, but the key is for {keys[0].name}")
    return pool, usable


def _embedded_checkpoint(line: ExportLine, plain: object) -> Checkpoint | None:
    """Return the signature on a line, after checking that it is valid for the line's record."""
    if plain is None:
        return None
    try:
        checkpoint = msgspec.convert(plain, Checkpoint)
    except msgspec.ValidationError as error:
        raise InvalidExport(f"line {line.number}: invalid signature: {error}") from error
    is_for_line = (checkpoint.record, checkpoint.hash) == (line.tail.position, line.tail.hash.hex())
    # A reader could mistake any other content for a part of the signed export.
    is_all_signed = plain == msgspec.json.decode(checkpoint.signed_bytes) | {
        "signature": checkpoint.signature
    }
    if not (
        is_for_line and is_all_signed and checkpoint.is_export and checkpoint.has_valid_signature
    ):
        raise InvalidExport(f"line {line.number}: the signature does not match the export")
    return checkpoint


def _check_note(checkpoint: Checkpoint, tree: EventTree) -> None:
    """Check that the note of a matching checkpoint, if it has one, states the root of `tree`."""
    if not checkpoint.note:
        return
    subject = f"the note in the checkpoint signed by {checkpoint}"
    try:
        head, _ = verify_note(checkpoint.note, [TrustedKey(checkpoint.key)])
    except InvalidProof as error:
        raise InvalidExport(f"{subject} is invalid: {error}") from error
    if (head.size, head.root) != (tree.size, tree.root):
        raise InvalidExport(f"{subject} does not match the exported events")


def _final_signature(
    tail: Tail,
    signature: Checkpoint | None,
    keys: Sequence[TrustedKey],
    *,
    comparison: HistoryComparison,
    later: Sequence[Checkpoint],
) -> Checkpoint:
    """Return the trusted checkpoint that shows that the export is complete.

    That is `signature`, from the last line. An export that was made without a master's key has
    none, and must end exactly at the newest of the given checkpoints.
    """
    if signature is not None and all(key.public != signature.key for key in keys):
        raise InvalidExport(
            f"it was signed by {signature}, which is not a trusted key: the key is wrong, or the "
            "export is from another pool"
        )
    for checkpoint in later:
        if signature is None or checkpoint.time < signature.time - TIME_TOLERANCE:
            raise InvalidExport(
                f"the export is truncated: it ends at record {tail.position}, but record "
                f"{checkpoint.record} is in the checkpoint signed by {checkpoint}"
            )
    last = signature or comparison.last_confirmed
    if last is None or last.record != tail.position:
        raise InvalidExport(
            f"its last record, {tail.position}, is not signed: the export is truncated, or was "
            f"made without the master's key; {comparison.confirmed_summary}"
        )
    return last
