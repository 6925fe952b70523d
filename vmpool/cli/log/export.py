"""`vmpool log export`: exports the event log for other systems or `sim --from-log`.

With --resume, a file stores the position of the last delivered record (resume.py).

In the format `records`, the master's key signs the last record, so that `vmpool log verify` can
detect a truncated export.

The formats with one event per line name objects as they were at each event. The names come from an
audit index that the export builds as it reads the log. With --resume, it is stored next to the
position, so that the next run need not read the log from its start.
"""

import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from pool_master.shell.audit.categories import Category, Outcome, is_selected
from shared.process.backoff import Backoff
from vmpool.cli.log.destinations import (
    STDOUT,
    Destination,
    FileDestination,
    join_lines,
    open_destination,
)
from vmpool.cli.log.filters import CategoryFilter, OutcomeFilter, parse_choices
from vmpool.cli.log.formats import FORMATTERS, Format
from vmpool.cli.log.keys import own_key
from vmpool.cli.log.restore import ConfigOption, DataOption
from vmpool.cli.log.resume import (
    ExportPosition,
    PendingBatch,
    lock_position,
    pending_batch,
    recover_position,
    save_position,
)
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.log_location import LogLocation, locate_log, log_connection
from vmpool.client.options import JsonFlag, options_of
from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from pool_master.shell.log.integrity.checkpoints import Checkpoint
    from pool_master.shell.log.replica import LogReplica
    from pool_master.shell.log.stream import EventLog
    from shared.messaging.nkeys import Nkey

BATCH_RECORDS: Final = 200
POLL_INTERVAL_S: Final = 1.0
RETRY_DELAY_S_MAX: Final = 30.0


TargetArgument = Annotated[
    str,
    typer.Argument(
        show_default=False,
        metavar="[TARGET]",
        help="File, syslog server (tcp://HOST:PORT or tls://HOST:PORT) or CloudEvents "
        "receiver (https://…). Default: standard output.",
    ),
]
FormatOption = Annotated[
    Format,
    typer.Option(
        "--format",
        metavar="FORMAT",
        help="Output format: records, json, syslog or cloudevents. records includes the hashes and "
        "original bytes, for replay or verification. The other formats have one event per line.",
    ),
]
ResumeOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Resume from the position in this file, and save the new position to it.",
    ),
]


def export(
    context: typer.Context,
    target: TargetArgument = STDOUT,
    *,
    export_format: FormatOption = Format.RECORDS,
    category: CategoryFilter = None,
    outcome: OutcomeFilter = None,
    resume: ResumeOption = None,
    follow: Annotated[
        bool,
        typer.Option("--follow", "-f", help="Keep exporting new events until Ctrl-C is pressed."),
    ] = False,
    from_replica: Annotated[
        bool,
        typer.Option(
            "--from-replica", help="Read the master's log replica instead of the log in NATS."
        ),
    ] = False,
    config: ConfigOption = None,
    data: DataOption = "",
    as_json: JsonFlag = False,
) -> None:
    """Export the event log as raw records, JSON, syslog (RFC 5424) or CloudEvents."""
    import asyncio

    from pool_master.shell.audit.index import AuditIndexError

    if as_json and target == STDOUT:
        raise UsageError("--json requires a target. For events as JSON, use --format json")
    categories, outcomes = _parse_filters(export_format, category, outcome)
    location = locate_log(data or options_of(context).data, config)
    if from_replica and not location.replica_path.is_file():
        raise OperationError(f"there is no log replica at {location.replica_path}")
    pool = location.pool
    try:
        with lock_position(resume) if resume else nullcontext():
            destination = open_destination(target, export_format, append=resume is not None)
            exporter = LogExporter(pool, export_format, destination, resume, follows=follow)
            exporter.sign = _signer(location) if export_format is Format.RECORDS else None
            exporter.categories, exporter.outcomes = categories, outcomes
            asyncio.run(_export(exporter, location, from_replica=from_replica))
    except AuditIndexError as error:
        raise OperationError(f"{error}; run the export again") from error
    except OSError as error:
        raise OperationError(f"cannot write to {target}: {error}") from error
    if target != STDOUT:
        terminal = Terminal(is_json=as_json)
        terminal.print_json({"target": target, "records": exporter.count})
        terminal.print_text(f"Exported {exporter.count} records to {target}", "green")


def _parse_filters(
    export_format: Format, category: list[str] | None, outcome: list[str] | None
) -> tuple[list[str], list[str]]:
    """Return the values of --category and --outcome; raise UsageError if they cannot be used."""
    if (category or outcome) and export_format is Format.RECORDS:
        raise UsageError(
            "the format records cannot be filtered, because its hash chain needs every record: "
            "use --format json, syslog or cloudevents"
        )
    categories = parse_choices("--category", category, Category)
    return categories, parse_choices("--outcome", outcome, Outcome)


class LogExporter:
    """Formats log records, delivers them to a destination, and tracks the position.

    Attributes:
        follows: Whether the export waits for new records and retries failed deliveries.
        categories: The categories of the events to export; empty for all.
        outcomes: The outcomes of the events to export; empty for all.
        count: The number of records that this run has exported.
        position: The last exported record, initially from the `resume` file.
        sign: Returns the signature for the number and data of the last record; None for no signature.
    """

    def __init__(
        self,
        pool: str,
        export_format: Format,
        destination: Destination,
        resume: Path | None,
        *,
        follows: bool,
    ) -> None:
        from pool_master.shell.audit.index import AuditIndex

        self.follows = follows
        self.categories: Sequence[str] = ()
        self.outcomes: Sequence[str] = ()
        self.count = 0
        self.sign: Callable[[int, bytes], Checkpoint] | None = None
        target = destination.path if isinstance(destination, FileDestination) else None
        try:
            self.position = recover_position(resume, target) if resume else ExportPosition()
        except BaseException:
            destination.close()
            raise
        self._pool = pool
        self._format = export_format
        self._destination = destination
        self._resume = resume
        # Whether the log is known to still contain the last exported record.
        self._is_same_log = self.position.record == 0
        self._index = AuditIndex(resume and Path(f"{resume}.index"), is_searchable=False)
        if self.position.record == 0:
            self._index.discard()

    @property
    def needs_end_of_log(self) -> bool:
        """Whether a batch must not be delivered before it is known whether it is the last.

        A resumed export could not add the signature afterwards.
        """
        return self.sign is not None and self._resume is not None

    def first_needed(self) -> int:
        """Return the number of the first record that `export_batch` needs.

        This is the last exported record, which shows whether the log has been replaced, or an
        earlier one if the index lacks it.
        """
        indexed = self.position.record if self._format is Format.RECORDS else self._index.position()
        return max(1, min(indexed, self.position.record))

    def export_batch(self, batch: list[tuple[int, bytes]], *, is_last: bool = False) -> None:
        """Format and deliver a batch of (record number, data) pairs, and advance the position.

        The position is saved to the `resume` file, if there is one, and `count` is increased. With
        `follows`, a failed delivery is retried until it succeeds. `is_last` means that the log
        currently has no later record.

        The first batch of a resumed export must start with the record `first_needed`. Records
        that were exported before are only indexed, and the last of them is compared with the saved
        position.

        Raises:
            OperationError: The log has a gap, is from a build before 0.2.0, or differs from the log
                that was exported before.
            OSError: The delivery failed, or the position cannot be saved.
        """
        _refuse_earlier_build(batch)
        read = batch
        if not self._is_same_log:
            batch = [each for each in read if each[0] >= self.position.record]
            if batch or not read:
                self._check_same_log(batch[0] if batch else None)
            batch = batch[1:]
        for number, (record, _) in enumerate(batch, self.position.record + 1):
            if record != number:
                raise OperationError(
                    f"record {number} is missing; run `vmpool log verify` for details"
                )
        if self._format is not Format.RECORDS:
            self._index.add(read)
        if not batch:
            return
        signed = _last_record_number(batch) if is_last else 0
        lines = [
            line
            for record, data in batch
            for line in self._format_record(record, data, is_signed=record == signed)
        ]
        self._commit(lines, ExportPosition(batch[-1][0], _hash_of(batch[-1][1])))
        self.count += len(batch)

    def _commit(self, lines: list[bytes], position: ExportPosition) -> None:
        """Deliver lines and advance to `position`, in the order that resume.py requires."""
        file = self._destination
        with ExitStack() as stack:
            if self._resume and lines and isinstance(file, FileDestination):
                batch = PendingBatch(str(file.path), file.inode, file.size, join_lines(lines))
                stack.enter_context(
                    pending_batch(self._resume, batch, before=self.position, after=position)
                )
            self._deliver(lines)
        self.position = position
        if self._resume:
            save_position(self._resume, position)

    def _check_same_log(self, found: tuple[int, bytes] | None) -> None:
        """Raise an `OperationError` unless `found` has the last exported number and hash.

        A match is recorded, so that later batches are not checked.
        """
        last = self.position
        if found is None or (found[0], _hash_of(found[1])) != (last.record, last.hash):
            raise OperationError(
                f"the log no longer contains the exported record {last.record}: it was replaced "
                "or has lost records. Run `vmpool log verify` for details."
            )
        self._is_same_log = True

    def _deliver(self, lines: list[bytes]) -> None:
        """Write lines to the destination.

        With --follow, an `OSError` is reported on stderr, and the write is retried with backoff
        until it succeeds. Otherwise the error propagates.
        """
        backoff = Backoff(initial_s=POLL_INTERVAL_S, max_s=RETRY_DELAY_S_MAX)
        while lines:
            try:
                self._destination.write(lines)
            except OSError as error:
                if not self.follows:
                    raise
                delay_s = backoff.next_delay_s()
                print(f"delivery failed, retrying in {delay_s:.0f} s: {error}", file=sys.stderr)
                time.sleep(delay_s)
            else:
                return

    def _format_record(self, record: int, data: bytes, *, is_signed: bool) -> list[bytes]:
        from pool_master.core.log.json_lines import export_line
        from pool_master.shell.audit.entries import full_entry
        from pool_master.shell.log.follower import decode_events

        if self._format is Format.RECORDS:
            signature = self.sign(record, data) if is_signed and self.sign else None
            return [export_line(record, data, signature)]
        write, events = FORMATTERS[self._format], decode_events(data)
        annotations = self._index.annotations(events, [each.sequence for each in events])
        entries = map(full_entry, events, annotations, strict=False)
        return [
            write(self._pool, entry)
            for entry in entries
            if is_selected(entry, self.categories, self.outcomes)
        ]

    def close(self) -> None:
        """Close the destination and the index."""
        self._index.close()
        self._destination.close()


def _signer(location: LogLocation) -> Callable[[int, bytes], Checkpoint] | None:
    """Return the function that signs an export. Warn and return None without the master's key."""
    try:
        return partial(sign_export, own_key(location), pool=location.pool, master=location.name)
    except OperationError as error:
        Terminal(is_json=False).print_note(f"the export is not signed: {error}", "yellow")
        return None


def sign_export(key: Nkey, record: int, data: bytes, *, pool: str, master: str) -> Checkpoint:
    """Return the checkpoint that marks the record with this number and data as an export's end."""
    from pool_master.core.log.hash_chain import unseal
    from pool_master.shell.log.integrity.checkpoints import Checkpoint, sign_checkpoint

    unsigned = Checkpoint(
        pool=pool,
        master=master,
        time=datetime.now(UTC),
        record=record,
        event=unseal(data).last_sequence,
        hash=_hash_of(data),
        key="",
        is_export=True,
    )
    return sign_checkpoint(unsigned, key)


def _refuse_earlier_build(batch: list[tuple[int, bytes]]) -> None:
    """Raise an `OperationError` if the first intact record of a batch is from a build before 0.2.0.

    Later records need no check, because no master appends to the log of such a build.
    """
    from pool_master.core.log.hash_chain import FIRST_FORMAT, RecordDamaged, format_problem, unseal

    for _, data in batch:
        with suppress(RecordDamaged):
            record = unseal(data)
            if record.schema_version < FIRST_FORMAT:
                raise OperationError(format_problem(record))
            return


def _last_record_number(batch: list[tuple[int, bytes]]) -> int:
    """Return the number of the batch's last record that is not a foreign message, or 0."""
    from pool_master.core.log.hash_chain import is_foreign

    return next((number for number, data in reversed(batch) if not is_foreign(data)), 0)


def _hash_of(data: bytes) -> str:
    from pool_master.core.log.hash_chain import hash_of

    return hash_of(data).hex()


async def _export(exporter: LogExporter, location: LogLocation, *, from_replica: bool) -> None:
    from pool_master.core.log.hash_chain import RecordDamaged
    from pool_master.shell.log.archived_records import LogWithArchive
    from pool_master.shell.log.replica import LogReplica, LogReplicaError
    from pool_master.shell.log.stream import JetStreamLog, LogDamaged, LogUnavailable
    from shared.messaging.topics import Topics
    from shared.protocol.codec import DecodeError

    try:
        async with AsyncExitStack() as stack:
            stack.callback(exporter.close)
            after = exporter.first_needed() - 1
            if from_replica:
                replica = await LogReplica.open(location.replica_path)
                stack.push_async_callback(replica.close)
                batches = _replica_batches(replica, after)
            else:
                bus = await stack.enter_async_context(log_connection(location, "vmpool log export"))
                topics = Topics(location.pool)
                log = LogWithArchive(JetStreamLog(bus, topics), bus, topics)
                batches = _stream_batches(log, after)
            await export_batches(exporter, batches)
    except LogReplicaError as error:
        raise OperationError(f"cannot read the log replica: {error}") from error
    except (RecordDamaged, LogDamaged) as error:
        raise OperationError(
            f"the log is damaged: {error}; run `vmpool log verify` to locate the damage"
        ) from error
    except DecodeError as error:
        raise OperationError(
            f"a record was written by a newer master: {error}; upgrade the vmpool CLI"
        ) from error
    except LogUnavailable as error:
        raise OperationError(
            f"the log is unavailable: {error}; use --from-replica to read the log replica"
        ) from error


async def export_batches(
    exporter: LogExporter, batches: AsyncIterator[list[tuple[int, bytes]]]
) -> None:
    """Export batches until an empty one marks the end of the log, or forever with --follow.

    Each batch is delivered after the next one has been read, which shows whether it is the last.
    If that read fails, the batch is still delivered, unless the exporter needs that information.
    """
    import asyncio

    batch = await anext(batches)
    while True:
        following, is_last = None, False
        try:
            following = await anext(batches) if batch else []
            is_last = not _last_record_number(following)
        finally:
            if following is not None or not exporter.needs_end_of_log:
                # Use a thread, so that a slow destination does not block the NATS connection.
                await asyncio.to_thread(exporter.export_batch, batch, is_last=is_last)
        if not following and not exporter.follows:
            return
        await asyncio.sleep(0 if following else POLL_INTERVAL_S)
        batch = following or await anext(batches)


async def _stream_batches(log: EventLog, after: int) -> AsyncIterator[list[tuple[int, bytes]]]:
    """Yield batches of (record number, data) after record `after`, forever.

    An empty batch marks the current end of the log. The caller must pause between polls.
    """
    while True:
        stored = await log.read(after=after, limit=BATCH_RECORDS)
        yield [(message.sequence, message.data) for message in stored]
        after = stored[-1].sequence if stored else after


async def _replica_batches(
    replica: LogReplica, after: int
) -> AsyncIterator[list[tuple[int, bytes]]]:
    """Yield batches like `_stream_batches`, but from a log replica."""
    while True:
        copied = await replica.records(after=after, limit=BATCH_RECORDS)
        yield [(record.position, record.data) for record in copied]
        after = copied[-1].position if copied else after
