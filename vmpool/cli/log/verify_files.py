"""`vmpool log verify FILE`: verifies exports and inclusion proofs, without the pool."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final

from pool_master.core.log.codec import event_from_bytes
from pool_master.core.log.json_lines import InvalidExport, readable_event
from pool_master.core.log.merkle_tree import split_leaf
from pool_master.shell.log.integrity.checkpoints import Checkpoint
from pool_master.shell.log.integrity.proofs import (
    PROOF_HEADER,
    InvalidProof,
    TrustedKey,
    verify_proof,
)
from pool_master.shell.log.integrity.verify_export import verify_export
from shared.process.control_characters import sanitize_line
from shared.protocol.codec import DecodeError
from vmpool.cli.log.proofs import LIMITS_OF_PROOFS, PROOF_SUFFIX
from vmpool.client.errors import OperationError
from vmpool.client.output.render import Terminal, as_json

# A log record has at most 8 MB, and its readable form can be several times as large.
LINE_BYTES_MAX: Final = 128 * 1024 * 1024

Result = dict[str, Any]


def verify_files(
    paths: Sequence[Path],
    keys: Sequence[TrustedKey],
    checkpoints: Sequence[Checkpoint],
    terminal: Terminal,
) -> bool:
    """Verify exports, proofs and directories of proofs, print the results, and return success.

    `checkpoints` are compared with exports, and must have valid signatures by `keys`.

    Raises:
        OperationError: A directory contains no proofs.
    """
    results = []
    for path in _expand_directories(paths):
        try:
            result = {"is_valid": True} | _verify_file(path, keys, checkpoints)
        except (InvalidExport, InvalidProof, OSError) as error:
            result = {"is_valid": False, "error": str(error)}
        results.append({"file": str(path)} | result)
        for text, style in _describe(results[-1]):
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


def _verify_file(
    path: Path, keys: Sequence[TrustedKey], checkpoints: Sequence[Checkpoint]
) -> Result:
    with path.open("rb") as file:
        first = file.readline(LINE_BYTES_MAX)
        if path.suffix == PROOF_SUFFIX or first.startswith(PROOF_HEADER.encode()):
            return _verify_proof(first + file.read(LINE_BYTES_MAX), keys)
        lines = chain([first], iter(partial(file.readline, LINE_BYTES_MAX), b""))
        export = verify_export(lines, keys, checkpoints)
    return {
        "pool": export.pool,
        "records": export.tail.position,
        "events": export.tail.next_sequence - 1,
        "hash": export.tail.hash.hex(),
        "signed_by": str(export.signature),
        "checkpoints": export.confirmed,
        "last_checkpoint": export.last_confirmed.record if export.last_confirmed else 0,
        "newer_checkpoints": export.newer,
    }


def _verify_proof(data: bytes, keys: Sequence[TrustedKey]) -> Result:
    leaf, head, key = verify_proof(data, keys)
    sequence, stored = split_leaf(leaf)
    try:
        event = readable_event(event_from_bytes(stored, sequence=sequence, term=0))
    except DecodeError as error:
        event = {"sequence": sequence, "unknown": str(error)}
    return {"pool": head.origin, "events": head.size, "signed_by": key.public, "event": event}


def _describe(result: Result) -> Iterator[tuple[str, str]]:
    """Yield the lines for the result of one file, each with its style."""
    file = result["file"]
    if not result["is_valid"]:
        yield f"{file} is invalid: {result['error']}", "bold red"
        return
    if event := result.get("event"):
        log = f"the log of {result['pool']}, signed by {result['signed_by']}"
        yield f"{file}: event {event['sequence']} is in {log}", "green"
        yield f"  {as_json(event, is_compact=True)}", ""
        return
    size = f"{result['records']} records, {result['events']} events"
    yield f"{file} is intact: {size} of {result['pool']}", "green"
    yield f"the last record was signed by {result['signed_by']}", ""
    if count := result["checkpoints"]:
        last = result["last_checkpoint"]
        yield f"{count} signed checkpoints match; the last is for record {last}", ""
    else:
        advice = "specify earlier checkpoints with --checkpoints"
        yield f"the history may have been replaced before the export: {advice}", "yellow"
    if newer := result["newer_checkpoints"]:
        yield f"the log has grown since the export: {newer} checkpoints are newer", "yellow"
