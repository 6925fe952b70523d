"""`vmpool log verify FILE`: verifies exports and inclusion proofs, without the pool."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from pool_master.core.log.codec import event_from_bytes
from pool_master.core.log.json_lines import (
    LINE_BYTES_MAX,
    ExportLine,
    InvalidExport,
    readable_event,
)
from pool_master.core.log.merkle_tree import split_leaf
from pool_master.shell.log.integrity.checkpoints import Checkpoint, ParsedCheckpoints
from pool_master.shell.log.integrity.proofs import InvalidProof, TreeHead, verify_proof
from pool_master.shell.log.integrity.verify_export import verify_export
from shared.process.control_characters import sanitize_line
from shared.process.text_files import read_text_file
from shared.protocol.codec import DecodeError
from vmpool.cli.log.proofs import LIMITS_OF_PROOFS, PROOF_SUFFIX
from vmpool.cli.log.trust import Trust
from vmpool.client.errors import OperationError
from vmpool.client.output.render import as_json

Result = dict[str, Any]


def verify_files(paths: Sequence[Path], trust: Trust) -> bool:
    """Verify exports, proofs and directories of proofs, print the results, and return success.

    The name of a file decides whether it is a proof. If its content did, a forger could pass a
    genuine proof off as a valid export.

    Raises:
        OperationError: A directory contains no proofs, or the checkpoints are unusable.
    """
    results, terminal, given = [], trust.terminal, trust.select()
    for path in _expand_directories(paths):
        verify = _verify_proof if path.suffix == PROOF_SUFFIX else verify_export_file
        try:
            result = {"is_valid": True} | verify(path, trust, given)
        except (InvalidExport, InvalidProof, OSError) as error:
            result = {"is_valid": False, "error": str(error)}
        results.append({"file": str(path)} | result)
        for text, style in describe_result(results[-1]):
            terminal.print_text(sanitize_line(text), style)
    if any("event" in result for result in results):
        terminal.print_text(LIMITS_OF_PROOFS, "dim")
    is_valid = all(result["is_valid"] for result in results)
    terminal.print_json({"is_valid": is_valid, "files": results})
    return is_valid


def _expand_directories(paths: Sequence[Path]) -> Iterator[Path]:
    for path in paths:
        files = sorted(path.glob(f"*{PROOF_SUFFIX}")) if path.is_dir() else [path]
        if not files:
            raise OperationError(f"the directory {path} contains no {PROOF_SUFFIX} files")
        yield from files


def verify_export_file(
    path: Path,
    trust: Trust,
    given: ParsedCheckpoints,
    on_line: Callable[[ExportLine], None] = lambda _line: None,
) -> Result:
    """Verify an export, which is read once. See `verify_export` for the arguments and errors."""
    with path.open("rb") as file:
        lines = iter(partial(file.readline, LINE_BYTES_MAX), b"")
        export = verify_export(
            lines, trust.keys, given, allow_partial=trust.allow_partial, on_line=on_line
        )
    last = export.last_confirmed
    return {
        "pool": export.pool,
        "records": export.tail.position,
        "events": export.tail.next_sequence - 1,
        "hash": export.tail.hash.hex(),
        "signed_by": str(export.signature),
        "checkpoints": export.confirmed,
        "last_checkpoint": last.record if last else 0,
        "confirmed_by": str(last) if last else "",
        "confirmed_events": last.event if last else 0,
        "unmatched_checkpoints": export.unmatched,
        "ignored_checkpoints": given.ignored,
    }


def _verify_proof(path: Path, trust: Trust, given: ParsedCheckpoints) -> Result:
    leaf, head, key = verify_proof(read_text_file(path, LINE_BYTES_MAX).encode(), trust.keys)
    confirming = _checkpoint_of(head, given)
    sequence, stored = split_leaf(leaf)
    try:
        event = readable_event(event_from_bytes(stored, sequence=sequence, term=0))
    except (DecodeError, ValueError, OverflowError) as error:
        event = {"sequence": sequence, "unknown": str(error)}
    return {
        "pool": head.origin,
        "events": head.size,
        "signed_by": key.public,
        "confirmed_by": str(confirming) if confirming else "",
        "event": event,
    }


def _checkpoint_of(head: TreeHead, given: ParsedCheckpoints) -> Checkpoint | None:
    """Return the first checkpoint with a proof's tree head; None if no checkpoints are given.

    Raises:
        InvalidProof: No checkpoint has this tree head, or one has another of the same size.
    """
    same_size = f"{head.origin}\n{head.size}\n"
    for each in (*given.checkpoints, *given.doubtful):
        if each.note.startswith(same_size) and not each.note.startswith(head.text):
            raise InvalidProof(
                f"history was replaced: it contradicts the checkpoint signed by {each}"
            )
    found = next((each for each in given.checkpoints if each.note.startswith(head.text)), None)
    if given.checkpoints and found is None:
        raise InvalidProof(
            f"none of the checkpoints confirms its tree of {head.size} events; request the proof "
            "again after the leader's next checkpoint"
        )
    return found


def describe_result(result: Result) -> Iterator[tuple[str, str]]:
    """Yield the lines for the result of one file, each with its style."""
    file = result["file"]
    if not result["is_valid"]:
        yield f"{file} is invalid: {result['error']}", "bold red"
        return
    if event := result.get("event"):
        log = f"the log of {result['pool']}, signed by {result['signed_by']}"
        yield f"{file}: event {event['sequence']} is in {log}", "green"
        yield f"  {as_json(event, is_compact=True)}", ""
        if result["confirmed_by"]:
            yield f"  confirmed by the checkpoint signed by {result['confirmed_by']}", ""
        return
    size = f"{result['records']} records, {result['events']} events"
    yield f"{file} is intact: {size} of {result['pool']}", "green"
    yield f"the last record was signed by {result['signed_by']}", ""
    if count := result["checkpoints"]:
        last = f"event {result['confirmed_events']}, by {result['confirmed_by']}"
        yield f"{count} signed checkpoints match; the last is for {last}", ""
    if result["confirmed_events"] < result["events"]:
        events = f"events {result['confirmed_events'] + 1} to {result['events']}"
        risk = "the holder of a master's key could have changed them"
        yield f"no checkpoint from --checkpoints confirms {events}: {risk}", "yellow"
    if unmatched := result["unmatched_checkpoints"]:
        yield f"the export is partial: {unmatched} checkpoints are beyond its end", "yellow"
    if ignored := result["ignored_checkpoints"]:
        yield f"lines that are not trusted checkpoints: {ignored}", "yellow"
