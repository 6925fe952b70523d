"""Verifies an export of the event log in the `records` format, without the pool.

Problem: an export that was cut off at the end of a line still has a valid hash chain. So does one
that was rewritten as a whole. Readers also rely on the readable events, which no hash covers.

Mechanism: `vmpool log export` signs its last record with the master's key. An export is valid only
if a trusted key has signed its last record, and if each line is the rendering of its own bytes.
Checkpoints from outside the pool show that the history was not replaced before it was exported.

Safety:
- The signature of an export is marked as such, so a periodic checkpoint cannot be attached to a
  truncated export in its place.
- A forger with a master's key chooses every number and time in the export. None of them excuses a
  checkpoint: each given checkpoint must match a record (docs/design/monitoring.md#evidence).
- The lines are read once. A caller that needs the records gets them from that pass.

`vmpool audit --from-log` reads its file once, into a private replica. An export with `--resume`
saves each batch before it appends it, which also works for append-only files.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile

import msgspec

from pool_master.core.log.hash_chain import EMPTY_TAIL, Tail
from pool_master.core.log.json_lines import (
    ExportLine,
    InvalidExport,
    check_readable_fields,
    read_export,
)
from pool_master.core.log.merkle_tree import EventTree
from pool_master.shell.log.integrity.checkpoints import (
    Checkpoint,
    HistoryComparison,
    ParsedCheckpoints,
)
from pool_master.shell.log.integrity.proofs import (
    InvalidProof,
    TrustedKey,
    key_name_of,
    verify_note,
)
from shared.protocol.codec import DecodeError


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifiedExport:
    """The result of a successful verification.

    Attributes:
        pool: the pool's key name, `vmpool/UUID`.
        tail: the end of the export.
        signature: the checkpoint that covers the last record.
        confirmed: the number of given checkpoints that confirm the export, and `last_confirmed`
            the last of them. The holder of a master's key could have changed the later events.
        unmatched: the number of given checkpoints beyond the end of a partial export.
    """

    pool: str
    tail: Tail
    signature: Checkpoint
    confirmed: int
    last_confirmed: Checkpoint | None
    unmatched: int


def verify_export(
    lines: Iterable[bytes],
    keys: Sequence[TrustedKey],
    given: ParsedCheckpoints,
    *,
    allow_partial: bool = False,
    on_line: Callable[[ExportLine], None] = lambda _line: None,
) -> VerifiedExport:
    """Verify the lines of an export.

    Args:
        given: the checkpoints to compare with. Their signatures must have been checked.
        allow_partial: accept an export that ends before some of the checkpoints.
        on_line: receives each line. The caller may trust the lines only after this call returns.

    Raises:
        InvalidExport: the export is empty, changed, incomplete, or not signed by one of `keys`.
    """
    comparison, tree = HistoryComparison(()), EventTree()
    pool, tail, signature = "", EMPTY_TAIL, None
    for line in read_export(lines):
        embedded = check_readable_fields(line)
        if line.record is not None:
            if not pool:
                pool, keys = _keys_for_pool(line, keys)
                given = _trusting_only(keys, given)
                comparison = HistoryComparison(given.checkpoints, given.doubtful)
            tail, signature = line.tail, _embedded_checkpoint(line, embedded)
            for event in line.record.events:
                tree.append(event)
            for checkpoint in comparison.compare(tail.position, tail.hash, tree.size):
                _check_note(checkpoint, tree)
            _refuse_contradiction(comparison)
        on_line(line)
    if not pool:
        raise InvalidExport("the export is empty")
    beyond = _checkpoints_beyond(tail, comparison, allow_partial=allow_partial)
    # A forger can append checkpoints for a truncated history, but only after the genuine ones.
    confirming = list(takewhile(lambda each: each.record <= tail.position, given.checkpoints))
    return VerifiedExport(
        pool=pool,
        tail=tail,
        signature=_final_signature(tail, signature, keys, comparison),
        confirmed=len(confirming),
        last_confirmed=max(confirming, key=lambda each: each.record, default=None),
        unmatched=beyond,
    )


def _refuse_contradiction(comparison: HistoryComparison) -> None:
    if differing := comparison.contradicted:
        raise InvalidExport(
            f"history was replaced: record {differing.record} differs from the checkpoint "
            f"signed by {differing}; {comparison.confirmed_summary}"
        )


def _checkpoints_beyond(tail: Tail, comparison: HistoryComparison, *, allow_partial: bool) -> int:
    """Return the number of checkpoints after the export's end; raise unless they are acceptable."""
    beyond = comparison.finish(tail.next_sequence - 1)
    _refuse_contradiction(comparison)
    if beyond and not allow_partial:
        raise InvalidExport(
            f"the export is truncated: it ends at record {tail.position}, but record "
            f"{beyond[0].record} is in the checkpoint signed by {beyond[0]}; export the log again, "
            "or accept an older export with --allow-partial"
        )
    return len(beyond)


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


def _trusting_only(keys: Sequence[TrustedKey], given: ParsedCheckpoints) -> ParsedCheckpoints:
    """Return `given`, in which only the checkpoints of `keys` can confirm an export."""
    trusted = {key.public for key in keys}
    return given.doubt_unless(lambda each: each.key in trusted)


def _embedded_checkpoint(line: ExportLine, plain: object) -> Checkpoint | None:
    """Return the signature on a line, after checking that it is valid for the line's record."""
    if plain is None:
        return None
    try:
        checkpoint = msgspec.convert(plain, Checkpoint)
    except msgspec.ValidationError as error:
        raise InvalidExport(f"line {line.number}: invalid signature: {error}") from error
    actual = (line.tail.position, line.tail.next_sequence - 1, line.tail.hash.hex())
    is_for_line = (checkpoint.record, checkpoint.event, checkpoint.hash) == actual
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
    comparison: HistoryComparison,
) -> Checkpoint:
    """Return the trusted checkpoint that shows that the export is complete.

    That is `signature`, from the last line. An export that was made without a master's key has
    none, and must end exactly at one of the given checkpoints.
    """
    if signature is not None and all(key.public != signature.key for key in keys):
        raise InvalidExport(
            f"it was signed by {signature}, which is not a trusted key: the key is wrong, or the "
            "export is from another pool"
        )
    last = signature or comparison.last_confirmed
    if last is None or last.record != tail.position:
        raise InvalidExport(
            f"its last record, {tail.position}, is not signed: the export is truncated, or was "
            f"made without the master's key; {comparison.confirmed_summary}"
        )
    return last
