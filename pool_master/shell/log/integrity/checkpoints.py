"""Signed checkpoints, which reveal an event log that has been rewritten or replaced.

Problem: the hash chain detects damage, but an attacker who replaces the whole log can compute new
hashes.

Mechanism: a checkpoint is a master's signed statement of the log's last record and its hash.
Checkpoints are stored on other masters and outside the pool, where the attacker cannot change them.
A checkpoint file has one JSON object per line. Invalid lines and lines with a bad signature are
ignored and counted.

Safety: each record contains the hash of the previous one, so a checkpoint covers the whole history
up to its record. A log that differs anywhere before that record contradicts the checkpoint.
"""

import os
from collections.abc import Container, Iterable
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from threading import Lock
from typing import Annotated, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from shared.messaging.nkeys import Nkey, NotAnNkey, is_signed
from shared.process.files import write_atomically
from shared.schedules.time_zones import format_time

CHECKPOINTS: Final = "checkpoints.jsonl"
# About three weeks of checkpoints from three busy masters. At this size, every second line is
# dropped, because later checkpoints cover the same history.
LINES_MAX: Final = 20_000


class Checkpoint(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A master's signed statement of the last record in a pool's event log.

    Attributes:
        pool: the pool's name.
        master: the name of the master that signed.
        time: when it signed.
        record: the position of the last record.
        event: the sequence number of that record's last event.
        hash: the record's hash, in hexadecimal.
        key: the master's public nkey.
        is_export: whether `vmpool log export` signed this as the end of an export.
        note: the signed size and root of the Merkle tree up to `event` (proofs.py), or "".
        signature: the signature of all fields above.
        time_stamp: an authority's proof of when the signature existed (time_stamps.py), or "".
    """

    pool: str
    master: str
    time: Annotated[datetime, msgspec.Meta(tz=True)]
    record: int
    event: int
    hash: str
    key: str
    is_export: bool = False
    note: str = ""
    signature: str = ""
    time_stamp: str = ""

    @property
    def signed_bytes(self) -> bytes:
        """The bytes that the signature covers."""
        return msgspec.json.encode(replace(self, signature="", time_stamp=""))

    @property
    def has_valid_signature(self) -> bool:
        """Whether the signature is valid for `key`. This does not show that the key is a master's."""
        try:
            return is_signed(self.signed_bytes, self.signature.encode(), self.key)
        except NotAnNkey:
            return False

    def __str__(self) -> str:
        """Return the signing master, the time and the key."""
        return f"{self.master} on {format_time(self.time, seconds=True)} (key {self.key})"


def sign_checkpoint(checkpoint: Checkpoint, key: Nkey) -> Checkpoint:
    """Return the checkpoint with `key`'s public key and signature."""
    with_key = replace(checkpoint, key=key.public)
    return replace(with_key, signature=key.sign(with_key.signed_bytes).decode())


@dataclass(frozen=True, slots=True)
class ParsedCheckpoints:
    """The valid checkpoints that were read, and the number of lines that were ignored."""

    checkpoints: tuple[Checkpoint, ...] = ()
    ignored: int = 0

    def __add__(self, other: "ParsedCheckpoints") -> "ParsedCheckpoints":
        """Return the union of both results, without duplicate checkpoints."""
        both = dict.fromkeys((*self.checkpoints, *other.checkpoints))
        return ParsedCheckpoints(tuple(both), self.ignored + other.ignored)

    def signed_by(self, keys: Container[str]) -> "ParsedCheckpoints":
        """Return only the checkpoints of these public nkeys, and count the others as ignored."""
        trusted = tuple(each for each in self.checkpoints if each.key in keys)
        return ParsedCheckpoints(trusted, self.ignored + len(self.checkpoints) - len(trusted))


def parse_checkpoints(lines: Iterable[bytes], pool: str | None) -> ParsedCheckpoints:
    """Return the validly signed checkpoints of `pool` (None: of any pool) in these JSON lines.

    All other lines, except blank ones, are counted as ignored. The signing keys are not checked;
    see `ParsedCheckpoints.signed_by`.
    """
    found, ignored = [], 0
    for line in lines:
        try:
            checkpoint = msgspec.json.decode(line, type=Checkpoint)
        except (msgspec.DecodeError, ValueError):
            ignored += bool(line.strip())
            continue
        if pool in {None, checkpoint.pool} and checkpoint.has_valid_signature:
            found.append(checkpoint)
        else:
            ignored += 1
    return ParsedCheckpoints(tuple(found), ignored)


class CheckpointFile:
    """An append-only file of checkpoints that is thinned to half when it reaches `lines_max` lines.

    Its methods block on disk I/O.
    """

    def __init__(self, path: Path, *, lines_max: int = LINES_MAX) -> None:
        self._path = path
        self._lines_max = lines_max
        self._count: int | None = None
        self._lock = Lock()

    def lines(self) -> list[bytes]:
        """Return all lines; empty if the file does not exist."""
        return self._path.read_bytes().splitlines() if self._path.exists() else []

    def add(self, line: bytes) -> None:
        """Append a line and sync it to disk, thinning the file first if it is full.

        Raises:
            OSError: the file cannot be written.
        """
        with self._lock:
            if self._count is None:
                self._count = len(self.lines())
            if self._count >= self._lines_max:
                self._thin_out()
            with self._path.open("ab") as file:
                file.write(line + b"\n")
                file.flush()
                os.fsync(file.fileno())
            self._count += 1

    def _thin_out(self) -> None:
        retained = sample_evenly(self.lines(), self._lines_max // 2)
        write_atomically(self._path, b"".join(line + b"\n" for line in retained))
        self._count = len(retained)


def sample_evenly(lines: list[bytes], limit: int) -> list[bytes]:
    """Return at most `limit` evenly spaced lines in their original order, including the last."""
    step = -(-len(lines) // limit) or 1
    return lines[::-step][::-1]


class HistoryComparison:
    """Compares signed checkpoints with the records of a log, which must be passed in order.

    Attributes:
        confirmed: the number of checkpoints that match their record.
        last_confirmed: the last of those checkpoints.
        contradicted: the first checkpoint that does not match. The comparison stops there.
    """

    def __init__(self, checkpoints: Iterable[Checkpoint]) -> None:
        self._remaining = sorted(checkpoints, key=lambda each: (-each.record, each.time))
        self.confirmed = 0
        self.last_confirmed: Checkpoint | None = None
        self.contradicted: Checkpoint | None = None

    def compare(self, position: int, record_hash: bytes) -> list[Checkpoint]:
        """Compare a record with the checkpoints up to its position; return those that match it."""
        matching = []
        while (
            self._remaining and self._remaining[-1].record <= position and self.contradicted is None
        ):
            checkpoint = self._remaining.pop()
            if checkpoint.record == position and checkpoint.hash == record_hash.hex():
                self.confirmed += 1
                self.last_confirmed = checkpoint
                matching.append(checkpoint)
            else:
                self.contradicted = checkpoint
        return matching

    def skip_through(self, position: int) -> None:
        """Discard the checkpoints up to `position`, whose records are not available."""
        self._remaining = [
            checkpoint for checkpoint in self._remaining if checkpoint.record > position
        ]

    @property
    def missing(self) -> Checkpoint | None:
        """The first checkpoint whose record has not been seen; None after a contradiction."""
        return self._remaining[-1] if self._remaining and self.contradicted is None else None

    @property
    def confirmed_summary(self) -> str:
        """A phrase that states up to which record the history matches the checkpoints."""
        if self.last_confirmed is None:
            return "no earlier record was signed"
        return (
            f"up to record {self.last_confirmed.record}, the history matches the checkpoint "
            f"signed by {self.last_confirmed}"
        )
