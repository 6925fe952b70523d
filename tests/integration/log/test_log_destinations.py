"""Exporting the event log to other systems in their formats, and resuming an export."""

import json
import re
import resource
import socketserver
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from pool_master.core.log.hash_chain import FIRST_FORMAT
from tests.integration.log.checkpoints import archive
from tests.integration.log.followers import an_example, records_of
from tests.support.pool import until
from vmpool.cli.log.destinations import Destination, open_destination
from vmpool.cli.log.export import LogExporter
from vmpool.cli.log.formats import (
    METADATA_FIELDS,
    SUMMARY_FIELDS,
    SYSLOG_BYTES_MAX,
    Format,
    as_cloudevent,
    as_syslog,
)
from vmpool.client.errors import OperationError, UsageError

RECORDS = list(enumerate(records_of(an_example()), 1))
# RFC 5424, 6: header, structured data, text in UTF-8.
SYSLOG = re.compile(
    r"<(\d{1,3})>1 (\S+T\S+) (\S{1,255}) (\S{1,48}) (\S{1,128}) ([!-~]{1,32})"
    r' \[vmpool@32473((?: \w{1,32}="(?:[^"\\\]]|\\.)*")+)\] \ufeff(.*)'
)
HOSTILE = 'x"] \\ \n<13>1 - - - - - forged \x1b[2J\u2028ü'


def sequences(lines: Sequence[bytes]) -> list[int]:
    return [int(json.loads(line)["sequence"]) for line in lines]


@pytest.mark.parametrize("export_format", Format)
def test_the_log_of_an_earlier_build_is_not_exported(tmp_path: Path, export_format: Format) -> None:
    records = list(enumerate(records_of(an_example(), FIRST_FORMAT - 1), 1))
    destination = open_destination(str(tmp_path / "export"), export_format, append=False)
    with (
        closing(LogExporter("lab", export_format, destination, None, follows=False)) as exporter,
        pytest.raises(OperationError, match=r"before vmpool 0\.2\.0"),
    ):
        exporter.export_batch(records)


def test_an_export_resumes_where_it_stopped(tmp_path: Path) -> None:
    target, resume = tmp_path / "events", tmp_path / "position"
    half = len(RECORDS) // 2

    def export(batch: list[tuple[int, bytes]]) -> None:
        destination = open_destination(str(target), Format.JSON, append=True)
        exporting = LogExporter("lab", Format.JSON, destination, resume, follows=False)
        exporting.export_batch(batch)
        exporting.close()

    export(RECORDS[:half])
    export(RECORDS[half - 1 :])  # the last record is read again
    export(RECORDS[-1:])

    found = sequences(target.read_bytes().splitlines())
    assert found == list(range(1, len(found) + 1))
    assert len(found) >= len(RECORDS)


@pytest.mark.parametrize("append", [False, True])
def test_a_write_that_fails_halfway_leaves_no_incomplete_line(tmp_path: Path, append: bool) -> None:
    target, limits = tmp_path / "records", resource.getrlimit(resource.RLIMIT_FSIZE)
    destination = open_destination(str(target), Format.RECORDS, append=append)
    destination.write([b"first"])
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, limits[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            destination.write([b"second"])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    destination.write([b"second"])
    destination.close()

    assert target.read_bytes() == b"first\nsecond\n"
    assert target.stat().st_mode & 0o077 == 0


def test_an_export_does_not_resume_on_a_different_log(tmp_path: Path) -> None:
    resume = tmp_path / "position"
    destination = open_destination(str(tmp_path / "events"), Format.JSON, append=True)
    LogExporter("lab", Format.JSON, destination, resume, follows=False).export_batch(RECORDS[:3])

    for other in ([(3, RECORDS[1][1])], []):
        with pytest.raises(OperationError, match="no longer contains the exported record 3"):
            LogExporter("lab", Format.JSON, destination, resume, follows=False).export_batch(other)
    with pytest.raises(OperationError, match="record 4 is missing"):
        LogExporter("lab", Format.JSON, destination, resume, follows=False).export_batch(
            [RECORDS[2], RECORDS[4]]
        )
    destination.close()


class Failing(Destination):
    """A destination that refuses the first time."""

    def __init__(self) -> None:
        self.taken: list[bytes] = []
        self.refusals = 0

    def write(self, lines: Sequence[bytes]) -> None:
        if not self.refusals:
            self.refusals += 1
            raise ConnectionRefusedError
        self.taken += lines

    def close(self) -> None:
        """Nothing is open."""


def test_undelivered_events_are_exported_the_next_time(tmp_path: Path) -> None:
    destination, resume = Failing(), tmp_path / "position"
    for _ in range(2):
        exporting = LogExporter("lab", Format.JSON, destination, resume, follows=False)
        try:
            exporting.export_batch(RECORDS[:2])
        except ConnectionRefusedError:
            assert not resume.exists()
    assert sequences(destination.taken)[0] == 1


@contextmanager
def syslog_server() -> Iterator[tuple[str, list[bytes]]]:
    """A server that reads messages after their lengths; give its URL, and them."""
    heard: list[bytes] = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            while length := b"".join(iter(lambda: self.rfile.read(1).strip(), b"")):
                heard.append(self.rfile.read(int(length)))

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        try:
            yield f"tcp://127.0.0.1:{server.server_address[1]}", heard
        finally:
            server.shutdown()
            thread.join()


def test_a_syslog_server_and_a_receiver_of_cloudevents_get_every_event() -> None:
    with archive() as (url, posted), syslog_server() as (address, heard):
        for target, form in ((address, Format.SYSLOG), (url, Format.CLOUDEVENTS)):
            destination = open_destination(target, form, append=False)
            exporting = LogExporter("lab", form, destination, None, follows=False)
            exporting.export_batch(RECORDS)
            exporting.close()
        # The kernel has taken it all; the server may not have accepted the connection yet.
        until(lambda: heard, what="the syslog server reads")

    events = json.loads(posted[0])
    assert [int(event["id"]) for event in events] == list(range(1, len(events) + 1))
    matches = [SYSLOG.fullmatch(message.decode()) for message in heard]
    assert len(matches) == len(events)
    assert all(matches)
    assert {event["type"] for event in events} == {
        f"vmpool.{match[6]}" for match in matches if match
    }


def test_a_name_cannot_escape_from_its_field() -> None:
    event = dict.fromkeys(("role", "address", "session", "cause", "refs", *SUMMARY_FIELDS), "")
    event |= {"outcome": "failure"}
    event |= {"sequence": "7", "type": "LoginFailed", "time": "2026-12-20T10:00:00.000+00:00"}
    event |= {"actor": HOSTILE, "detail": json.dumps({"name": HOSTILE}, ensure_ascii=False)}

    line = as_syslog("lab", event).decode()

    assert len(line.splitlines()) == 1
    found = SYSLOG.fullmatch(line)
    assert found is not None
    assert int(found[1]) == 13 * 8 + 4
    assert found[7].count('="') == 3
    assert json.loads(as_cloudevent("lab", event))["data"]["event"] == {"name": HOSTILE}


@pytest.mark.parametrize("text", ["x", '"', "\x00", "\N{PILE OF POO}", "]\n"])
def test_a_syslog_message_fits_a_default_buffer_and_stays_valid(text: str) -> None:
    names = (*METADATA_FIELDS, *SUMMARY_FIELDS)
    event = dict.fromkeys(names, text * 20_000) | {"type": "FieldSet", "time": "2026-12-20T10:00Z"}
    for value in (text * 20_000, dict.fromkeys(map(str, range(5_000)), text)):
        line = as_syslog("lab", event | {"detail": json.dumps({"value": value})})
        found = SYSLOG.fullmatch(line.decode())
        assert len(line) <= SYSLOG_BYTES_MAX
        assert found is not None
        assert json.loads(found[8])["audit"]["truncated"] == "true"


@pytest.mark.parametrize("is_index_lost", [False, True])
def test_a_resumed_export_names_objects_that_an_earlier_run_has_seen(
    tmp_path: Path, *, is_index_lost: bool
) -> None:
    target, resume = tmp_path / "events", tmp_path / "position"
    for end in (len(RECORDS) - 1, len(RECORDS)):
        destination = open_destination(str(target), Format.JSON, append=True)
        exporting = LogExporter("lab", Format.JSON, destination, resume, follows=False)
        for record in RECORDS[exporting.first_needed() - 1 : end]:
            exporting.export_batch([record])
        exporting.close()
        if is_index_lost:
            (tmp_path / "position.index").unlink()
    lines = target.read_bytes().splitlines()
    assert sequences(lines) == list(range(1, len(RECORDS) + 1))
    assert json.loads(lines[-1])["vm_name"] == "web"


def test_a_format_is_sent_only_to_destinations_that_support_it() -> None:
    for target, form in (
        ("tcp://x", Format.JSON),
        ("https://x", Format.SYSLOG),
        ("ftp://x", Format.JSON),
    ):
        with pytest.raises(UsageError):
            open_destination(target, form, append=False)
