"""An export is valid only if it is complete, unchanged, and signed by a trusted key."""

import json
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain, cycle
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from pool_master.core.log.events import HostEnabled
from pool_master.core.log.hash_chain import unseal
from pool_master.core.log.json_lines import InvalidExport, export_line
from pool_master.core.log.live_events import VmReverted
from pool_master.shell.log.integrity.checkpoints import (
    Checkpoint,
    ParsedCheckpoints,
    parse_given_checkpoints,
    sign_checkpoint,
)
from pool_master.shell.log.integrity.proofs import TrustedKey
from pool_master.shell.log.integrity.verify_export import verify_export
from shared.messaging.nkeys import Nkey
from shared.xenapi.refs import HostRef
from tests.integration.log.exports import EARLIER, LOG, Lines, checkpoint, exported, verified
from tests.support.signed_logs import (
    KEY,
    POOL_NAME,
    SAMPLES,
    TRUSTED,
    events,
    leaves,
    records,
)
from vmpool.cli.log.destinations import open_destination
from vmpool.cli.log.export import LogExporter, export_batches, sign_export
from vmpool.cli.log.formats import Format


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


def test_an_export_before_a_checkpoint_is_valid_only_if_a_partial_one_is_accepted() -> None:
    later = checkpoint(9, time=datetime.now(UTC) + timedelta(days=1))
    lines, signed = exported(LOG[:6]), (checkpoint(2), checkpoint(6), later)
    with pytest.raises(InvalidExport, match="--allow-partial"):
        verified(lines, *signed)
    result = verified(lines, *signed, allow_partial=True)
    assert (result.pool, result.tail.position) == (POOL_NAME, 6)
    assert (result.confirmed, result.unmatched) == (2, 1)


@settings(max_examples=200)
@given(
    genuine=st.lists(st.integers(1, len(LOG)), min_size=1, max_size=3, unique=True).map(sorted),
    changed=st.none() | st.integers(1, 39),
    removed=st.integers(0, 2),
    length=st.just(40) | st.integers(1, 45),
    retained=st.integers(0, len(LOG)),
    merged=st.sampled_from([(1, 3, 7), (1,), (2, 9), (100,)]),
    foreign=st.tuples(st.integers(0, 12), st.sampled_from([0, 0, 1, 20])),
    days=st.sampled_from([-400, 0, 4_000]),
    appends=st.booleans(),
    allow_partial=st.booleans(),
)
def test_a_forger_with_the_key_cannot_change_a_confirmed_event(
    *,
    genuine: list[int],
    changed: int | None,
    removed: int,
    length: int,
    retained: int,
    merged: tuple[int, ...],
    foreign: tuple[int, int],
    days: int,
    appends: bool,
    allow_partial: bool,
) -> None:
    """The forger edits, regroups, pads and backdates the log, and appends to the checkpoints."""
    history = events(45)
    if changed is not None:
        history[changed : changed + removed] = [HostEnabled(host=HostRef("forged"))]
    sizes = chain((len(unseal(each).events) for each in LOG[:retained]), cycle(merged))
    log = records(history[:length], sizes)
    at = min(foreign[0], len(log) - 1)
    log[at:at] = [b"foreign"] * foreign[1]
    own = checkpoint(len(log), log, EARLIER + timedelta(days=days))
    lines = exported(log)
    signature = sign_checkpoint(replace(own, is_export=True, note=""), KEY)
    lines[-1] = export_line(len(log), log[-1], signature)
    signed = [checkpoint(record) for record in genuine]

    try:
        result = verified(lines, *signed, *[own] * appends, allow_partial=allow_partial)
    except InvalidExport:
        assert log[: genuine[-1]] != LOG[: genuine[-1]]
        return
    if result.unmatched:
        assert allow_partial
        assert len(leaves(log)) < signed[-1].event
        confirmed = result.last_confirmed.event if result.last_confirmed else 0
    else:
        confirmed = signed[-1].event
    assert leaves(log)[:confirmed] == leaves(LOG)[:confirmed]


@pytest.mark.parametrize(
    "disguise",
    [
        lambda x: msgspec.json.encode(sign_checkpoint(x, Nkey.generate())),
        lambda x: msgspec.json.encode(replace(x, signature="")),
        lambda x: b'{"pool":"po' + msgspec.json.encode(x),
    ],
    ids=["other key", "no signature", "after an incomplete line"],
)
def test_no_given_checkpoint_of_the_pool_is_left_out(
    disguise: Callable[[Checkpoint], bytes],
) -> None:
    other_pool = sign_checkpoint(replace(checkpoint(2, OTHER_POOL), pool="other"), Nkey.generate())
    lines = [*map(msgspec.json.encode, (checkpoint(1), other_pool)), disguise(checkpoint(9))]
    parsed = parse_given_checkpoints(lines, {KEY.public})
    assert verify_export(EXPORT, [TRUSTED], parsed).unmatched == 0
    with pytest.raises(InvalidExport, match="history was replaced: record 9"):
        verify_export(exported(records(events(40), (1, 100))), [TRUSTED], parsed)


def test_the_key_of_another_pool_confirms_nothing() -> None:
    other = Nkey.generate()
    keys = [TRUSTED, TrustedKey(other.public, "vmpool/other")]
    signed = sign_checkpoint(replace(checkpoint(5), note=""), other)
    with pytest.raises(InvalidExport, match="is not signed"):
        verify_export(exported(LOG[:5], None), keys, ParsedCheckpoints((signed,)))


def test_an_export_of_every_event_type_may_be_reformatted() -> None:
    lines = exported(records([*events(1), *SAMPLES]))
    reformatted = [
        json.dumps(json.loads(line), sort_keys=True).encode() + b"\r\n" for line in lines
    ]
    assert verified(reformatted).tail.position == len(lines)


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
        verified(lines)


@pytest.mark.parametrize(
    ("lines", "signed", "reason"),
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
    lines: Lines, signed: Checkpoint, reason: str
) -> None:
    with pytest.raises(InvalidExport, match=reason):
        verify_export(lines, [TrustedKey(KEY.public)], ParsedCheckpoints((signed,)))


def test_an_unsigned_export_is_valid_up_to_a_checkpoint_without_a_note() -> None:
    old = replace(checkpoint(5), note="")
    assert verified(exported(LOG[:5], None), old).signature == old


def test_a_readable_event_may_lack_only_fields_that_have_their_default() -> None:
    """An export stays valid when a later version adds fields to its events."""
    sample = next(event for event in SAMPLES if isinstance(event, VmReverted))
    (line,) = exported(records([*events(1), sample], sizes=[2]))
    accepted = []
    for name in json.loads(line)["events"][1]["event"]["config"]:
        plain = json.loads(line)
        del plain["events"][1]["event"]["config"][name]
        with suppress(InvalidExport):
            verified([json.dumps(plain).encode()])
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
    assert verified(lines).tail.position == len(LOG)
    for count in range(len(LOG)):
        with pytest.raises(InvalidExport):
            verified(lines[:count])
