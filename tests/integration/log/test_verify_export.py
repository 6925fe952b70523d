"""An export is valid only if it is complete, unchanged, and signed by a trusted key."""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from pool_master.core.log.hash_chain import hash_of, unseal
from pool_master.core.log.json_lines import InvalidExport, export_line
from pool_master.core.log.live_events import VmReverted
from pool_master.shell.log.integrity.checkpoints import Checkpoint, sign_checkpoint
from pool_master.shell.log.integrity.proofs import TreeHead, TrustedKey, sign_note
from pool_master.shell.log.integrity.verify_export import verify_export
from shared.messaging.nkeys import Nkey
from tests.support.signed_logs import (
    KEY,
    POOL_NAME,
    SAMPLES,
    TRUSTED,
    events,
    leaves,
    records,
    reference_root,
)
from vmpool.cli.log.destinations import open_destination
from vmpool.cli.log.export import LogExporter, export_batches, sign_export
from vmpool.cli.log.formats import Format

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


def edited(change: Callable[[dict[str, Any]], object], number: int = 2) -> Lines:
    """Return the export after `change` has modified the JSON object in one line."""
    lines = exported(LOG)
    plain = json.loads(lines[number - 1])
    change(plain)
    lines[number - 1] = json.dumps(plain).encode()
    return lines


EXPORT = exported(LOG)
PERIODIC_AT_END = [*EXPORT[:4], export_line(5, LOG[4], checkpoint(5))]
OTHER_POOL = records(events(40, uuid="other"))


def test_a_complete_export_matches_earlier_checkpoints_and_ignores_later_ones() -> None:
    later = checkpoint(9, time=datetime.now(UTC) + timedelta(days=1))
    result = verify_export(exported(LOG[:6]), [TRUSTED], [checkpoint(2), checkpoint(6), later])
    assert (result.pool, result.tail.position) == (POOL_NAME, 6)
    assert (result.confirmed, result.newer) == (2, 1)


def test_an_export_of_every_event_type_may_be_reformatted() -> None:
    lines = exported(records([*events(1), *SAMPLES]))
    reformatted = [
        json.dumps(json.loads(line), sort_keys=True).encode() + b"\r\n" for line in lines
    ]
    assert verify_export(reformatted, [TRUSTED]).tail.position == len(lines)


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ([], "the export is empty"),
        ([b"\n", export_line(1, b"foreign")], "the export is empty"),
        (EXPORT[:-1], "is not signed: the export is truncated"),
        ([*EXPORT[:-1], EXPORT[-1][:-9]], "line 12: the file is truncated"),
        (EXPORT[1:], "line 1: sequence gap"),
        ([EXPORT[0], EXPORT[2], EXPORT[1], *EXPORT[3:]], "line 2: sequence gap"),
        ([*EXPORT[:3], export_line(4, b"foreign"), *EXPORT[3:]], "line 5: the field 'position'"),
        (PERIODIC_AT_END, "line 5: the signature does not match"),
        (edited(lambda x: x["checkpoint"].update(events=[]), 12), "the signature does not match"),
        (edited(lambda x: x["checkpoint"].update(note="x"), 12), "the signature does not match"),
        (exported(LOG, Nkey.generate()), "which is not a trusted key"),
        (exported(OTHER_POOL), "belongs to the pool vmpool/other"),
        (
            edited(lambda x: x["events"][0].update(actor="user bob")),
            "line 2: event 2: its readable",
        ),
        (edited(lambda x: x["events"][1]["event"].update(host="h")), "line 2: event 3"),
        (edited(lambda x: x["events"][1]["event"].update(approved=True)), "line 2: event 3"),
        (edited(lambda x: x["events"][1]["event"].clear()), "line 2: event 3"),
        (edited(lambda x: x["events"].pop()), "line 2: the field 'events'"),
        (edited(lambda x: x.update(term=7)), "line 2: the field 'term'"),
        (edited(lambda x: x.update(remark="ok")), "line 2: the field 'remark'"),
        (edited(lambda x: x["checkpoint"].update(master="m"), 12), "signature does not match"),
        (edited(lambda x: x.update(checkpoint=7), 12), "line 12: invalid signature"),
        ([b'{"events":[],' + EXPORT[0][1:], *EXPORT[1:]], "a key occurs twice"),
        ([b"[" * 100_000], "line 1: not a log record"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_invalid_export_is_refused_with_the_reason(lines: Lines, reason: str) -> None:
    with pytest.raises(InvalidExport, match=reason):
        verify_export(lines, [TRUSTED])


@pytest.mark.parametrize(
    ("lines", "given", "reason"),
    [
        (exported(LOG[:5]), checkpoint(6), "truncated: it ends at record 5"),
        (EXPORT, checkpoint(3, OTHER_POOL), "history was replaced: record 3"),
        (EXPORT, replace(checkpoint(3), note=checkpoint(4).note), "does not match the exported"),
        (EXPORT, replace(checkpoint(3), note="x"), "note is malformed"),
        (exported(LOG, None), checkpoint(5), "is not signed.*up to record 5"),
        (exported(LOG[:5], None), checkpoint(6), "truncated: it ends at record 5"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_export_that_contradicts_a_checkpoint_is_refused(
    lines: Lines, given: Checkpoint, reason: str
) -> None:
    with pytest.raises(InvalidExport, match=reason):
        verify_export(lines, [TrustedKey(KEY.public)], [given])


def test_an_unsigned_export_is_valid_up_to_a_checkpoint_without_a_note() -> None:
    old = replace(checkpoint(5), note="")
    assert verify_export(exported(LOG[:5], None), [TRUSTED], [old]).signature == old


def test_a_readable_event_may_lack_only_fields_that_have_their_default() -> None:
    """An export stays valid when a later version adds fields to its events."""
    sample = next(event for event in SAMPLES if isinstance(event, VmReverted))
    (line,) = exported(records([*events(1), sample], sizes=[2]))
    accepted = []
    for name in json.loads(line)["events"][1]["event"]["config"]:
        plain = json.loads(line)
        del plain["events"][1]["event"]["config"][name]
        with suppress(InvalidExport):
            verify_export([json.dumps(plain).encode()], [TRUSTED])
            accepted.append(name)
    assert accepted
    assert "name_label" not in accepted


@pytest.mark.parametrize("foreign", [[], [b"foreign"] * 5])
async def test_the_exporter_signs_its_last_record(tmp_path: Path, foreign: list[bytes]) -> None:
    numbered, file = list(enumerate([*LOG, *foreign], 1)), tmp_path / "export"

    async def batches() -> AsyncIterator[list[tuple[int, bytes]]]:
        for start in range(0, 100, 4):
            yield numbered[start : start + 4]

    destination = open_destination(str(file), Format.RECORDS, append=False)
    exporter = LogExporter("pool", Format.RECORDS, destination, None, follows=False)
    exporter.sign = partial(sign_export, KEY, pool="pool", master="master1")
    await export_batches(exporter, batches())
    exporter.close()

    lines = file.read_bytes().splitlines()
    assert len(lines) == len(numbered)
    assert verify_export(lines, [TRUSTED]).tail.position == len(LOG)
    for count in range(len(LOG)):
        with pytest.raises(InvalidExport):
            verify_export(lines[:count], [TRUSTED])
