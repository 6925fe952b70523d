"""Signed checkpoints, which reveal an event log that has been rewritten or replaced.

Problem: the hash chain detects damage, but an attacker who replaces the whole log can compute new
hashes.

Mechanism: a checkpoint is a master's signed statement of the log's last record and its hash.
Checkpoints are stored on other masters and outside the pool, where the attacker cannot change them.
A checkpoint file has one JSON object per line. Invalid lines and lines with a bad signature are
ignored and counted.

Safety: each record contains the hash of the previous one, so a checkpoint covers the whole history
up to its record. A log that differs anywhere before that record contradicts the checkpoint. Only a
trusted checkpoint confirms a log, but a doubtful one can still contradict it. Discarding a
checkpoint could only help a forger.
"""

import os
import re
from collections.abc import Callable, Container, Iterable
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
# An interrupted append leaves an incomplete line, which the next checkpoint continues.
_START_OF_CHECKPOINT: Final = re.compile(rb'(?=\{"pool":)')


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
    """The checkpoints that were read, in their original order.

    Attributes:
        checkpoints: the checkpoints that can confirm a log.
        ignored: the number of other lines.
        doubtful: checkpoints among those lines that a log must match too, but that confirm nothing.
    """

    checkpoints: tuple[Checkpoint, ...] = ()
    ignored: int = 0
    doubtful: tuple[Checkpoint, ...] = ()

    def __add__(self, other: ParsedCheckpoints) -> ParsedCheckpoints:
        """Return the union of both results, without duplicate checkpoints."""
        both = dict.fromkeys((*self.checkpoints, *other.checkpoints))
        doubtful = dict.fromkeys((*self.doubtful, *other.doubtful))
        return ParsedCheckpoints(tuple(both), self.ignored + other.ignored, tuple(doubtful))

    def signed_by(self, keys: Container[str]) -> ParsedCheckpoints:
        """Return only the checkpoints of these public nkeys, and count the others as ignored."""
        trusted = tuple(each for each in self.checkpoints if each.key in keys)
        return ParsedCheckpoints(trusted, self.ignored + len(self.checkpoints) - len(trusted))

    def doubt_unless(self, is_trusted: Callable[[Checkpoint], bool]) -> ParsedCheckpoints:
        """Return a copy in which the checkpoints that are not trusted have become doubtful."""
        trusted: list[Checkpoint] = []
        others: list[Checkpoint] = []
        for each in self.checkpoints:
            (trusted if is_trusted(each) else others).append(each)
        return ParsedCheckpoints(
            tuple(trusted), self.ignored + len(others), (*self.doubtful, *others)
        )


def parse_checkpoints(lines: Iterable[bytes], pool: str | None) -> ParsedCheckpoints:
    """Return the validly signed checkpoints of `pool` (None: of any pool) in these JSON lines.

    All other lines, except blank ones, are counted as ignored. The signing keys are not checked;
    see `ParsedCheckpoints.signed_by`.
    """
    decoded = _decode_checkpoints(lines)
    valid = decoded.doubt_unless(lambda x: pool in {None, x.pool} and x.has_valid_signature)
    return ParsedCheckpoints(valid.checkpoints, valid.ignored)


def parse_given_checkpoints(lines: Iterable[bytes], keys: Container[str]) -> ParsedCheckpoints:
    """Return the checkpoints that an auditor has given, who trusts the public nkeys `keys`.

    A checkpoint without a valid signature by one of `keys` is doubtful. It is left out if it names
    a pool for which no trusted key has signed, because several pools may share one file.
    """
    found = _decode_checkpoints(lines).doubt_unless(
        lambda each: each.key in keys and each.has_valid_signature
    )
    pools = {each.pool for each in found.checkpoints}
    doubtful = tuple(each for each in found.doubtful if each.pool in pools or each.key in keys)
    return ParsedCheckpoints(found.checkpoints, found.ignored, doubtful)


def _decode_checkpoints(lines: Iterable[bytes]) -> ParsedCheckpoints:
    """Decode checkpoints without checking their signatures."""
    found, ignored = [], 0
    for text in (part for line in lines for part in _START_OF_CHECKPOINT.split(line)):
        try:
            found.append(msgspec.json.decode(text, type=Checkpoint))
        except msgspec.DecodeError, ValueError, RecursionError:
            ignored += bool(text.strip())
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

    The `doubtful` checkpoints must match too, but do not count as confirmed.

    Attributes:
        confirmed: the number of checkpoints that match their record.
        last_confirmed: the last of those checkpoints.
        contradicted: the first checkpoint that does not match. The comparison stops there.
        skipped: the number of checkpoints whose records were not available.
    """

    def __init__(
        self, checkpoints: Iterable[Checkpoint], doubtful: Iterable[Checkpoint] = ()
    ) -> None:
        self._trusted = dict.fromkeys(checkpoints)
        self._remaining = sorted(
            dict.fromkeys((*self._trusted, *doubtful)), key=lambda each: (-each.record, each.time)
        )
        self.confirmed = 0
        self.last_confirmed: Checkpoint | None = None
        self.contradicted: Checkpoint | None = None
        self.skipped = 0

    def compare(self, position: int, record_hash: bytes, last_event: int) -> list[Checkpoint]:
        """Compare a record with the checkpoints up to its position; return those that confirm it.

        `record_hash` is empty for a foreign message, which matches no checkpoint.
        """
        confirming = []
        while (
            self._remaining and self._remaining[-1].record <= position and self.contradicted is None
        ):
            checkpoint = self._remaining.pop()
            stated = (checkpoint.record, checkpoint.hash, checkpoint.event)
            if not record_hash or stated != (position, record_hash.hex(), last_event):
                self.contradicted = checkpoint
            elif checkpoint in self._trusted:
                self.confirmed += 1
                self.last_confirmed = checkpoint
                confirming.append(checkpoint)
        return confirming

    def finish(self, last_event: int) -> list[Checkpoint]:
        """End the comparison at the log's last event; return the checkpoints beyond the log's end.

        A checkpoint for a later record contradicts the log if the log has its event: a forger has
        then merged records, to move the end of the log before the checkpoint.
        """
        self.contradicted = self.contradicted or next(
            (each for each in reversed(self._remaining) if each.event <= last_event), None
        )
        return self._remaining[::-1]

    def skip_through(self, position: int) -> None:
        """Discard and count the checkpoints up to `position`, whose records are not available."""
        later = [checkpoint for checkpoint in self._remaining if checkpoint.record > position]
        self.skipped += len(self._remaining) - len(later)
        self._remaining = later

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
