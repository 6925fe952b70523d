"""An interrupted export to a file neither repeats nor loses a record when it is resumed."""

import os
import resource
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.signed_logs import events, records
from vmpool.cli.log.destinations import FileDestination, join_lines
from vmpool.cli.log.export import LogExporter
from vmpool.cli.log.formats import Format
from vmpool.cli.log.resume import lock_position
from vmpool.client.errors import OperationError

RECORDS = list(enumerate(records(events(4), sizes=[1]), 1))


class Killed(BaseException):
    """The process has ended without any cleanup."""


class Dying(FileDestination):
    """A file whose writer is killed when the file has reached `limit` bytes."""

    limit = 0

    def write(self, lines: Sequence[bytes]) -> None:
        data = join_lines(lines)
        if self.size + len(data) < self.limit:
            return super().write(lines)
        self._file.write(data[: self.limit - self.size])
        raise Killed


@pytest.fixture(autouse=True)
def _without_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)


def export(target: Path, form: Format = Format.RECORDS, killed_at: int | None = None) -> None:
    file = (FileDestination if killed_at is None else Dying)(str(target), append=True)
    if isinstance(file, Dying):
        file.limit = killed_at or 0
    resume = target.with_name("position")
    with closing(LogExporter("lab", form, file, resume, follows=False)) as exporter:
        rest = RECORDS[exporter.first_needed() - 1 :]
        for batch in (rest[:2], rest[2:]):
            exporter.export_batch(batch)


def whole(directory: Path, form: Format = Format.RECORDS) -> bytes:
    """Return an uninterrupted export, and leave the directory empty."""
    export(directory / "whole", form)
    content = (directory / "whole").read_bytes()
    clear(directory)
    return content


def clear(directory: Path) -> None:
    for file in directory.iterdir():
        file.unlink()


@contextmanager
def file_size_limit(limit: int) -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.parametrize(
    ("form", "step"),
    [
        (Format.RECORDS, 7),
        (Format.JSON, 211),
        pytest.param(Format.RECORDS, 1, marks=pytest.mark.nightly),
    ],
)
def test_an_export_survives_a_kill_at_any_byte(tmp_path: Path, form: Format, step: int) -> None:
    expected, target = whole(tmp_path, form), tmp_path / "export"
    for limit in range(len(expected), -1, -step):
        with pytest.raises(Killed):
            export(target, form, killed_at=limit)
        export(target, form)
        assert target.read_bytes() == expected, limit
        clear(tmp_path)


def test_an_export_survives_a_full_disk(tmp_path: Path) -> None:
    """The limit hits the position file, the export, or the completion of an interrupted batch."""
    expected, target = whole(tmp_path), tmp_path / "export"
    for limit in range(0, len(expected), 101):
        for is_killed_before in (False, True):
            if is_killed_before:
                with pytest.raises(Killed):
                    export(target, killed_at=limit // 2)
            with pytest.raises(OSError, match="too large"), file_size_limit(limit):
                export(target)
            export(target)
            assert target.read_bytes() == expected, limit
            clear(tmp_path)


@pytest.mark.parametrize("change", ["next file", "moved", "zeros"])
def test_the_interrupted_file_is_completed_wherever_it_is(tmp_path: Path, change: str) -> None:
    expected, first, second = whole(tmp_path), tmp_path / "first", tmp_path / "second"
    with pytest.raises(Killed):
        export(first, killed_at=100)
    if change == "moved":
        first.rename(second)
    elif change == "zeros":
        os.truncate(first, 300)
    export(second)
    assert b"".join(x.read_bytes() for x in (first, second) if x.exists()) == expected


@pytest.mark.parametrize("change", ["rotated", "replaced", "position lost"])
def test_an_export_that_could_repeat_records_is_refused(tmp_path: Path, change: str) -> None:
    target = tmp_path / "export"
    with pytest.raises(Killed):
        export(target, killed_at=100)
    if change == "position lost":
        (tmp_path / "position").unlink()
    else:
        target.rename(tmp_path / "old")
        target.write_bytes(b"other data\n" * (change == "replaced"))
    before = target.read_bytes()
    with pytest.raises(OperationError):
        export(target)
    assert target.read_bytes() == before


@pytest.mark.skipif(os.geteuid() != 0, reason="changes the owner of a file")
def test_the_position_of_another_user_cannot_append_to_other_files(tmp_path: Path) -> None:
    with pytest.raises(Killed):
        export(victim := tmp_path / "victim", killed_at=0)
    os.chown(tmp_path / "position", 65534, -1)
    with pytest.raises(OperationError, match="another user"):
        export(tmp_path / "export")
    assert victim.read_bytes() == b""


def test_two_exports_cannot_share_a_position(tmp_path: Path) -> None:
    with (
        lock_position(tmp_path / "position"),
        pytest.raises(OperationError, match="another export"),
        lock_position(tmp_path / "position"),
    ):
        pass
