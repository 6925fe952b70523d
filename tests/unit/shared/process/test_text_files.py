"""A text file gives the same text however it was saved, or an error without its content."""

import traceback
from pathlib import Path

import pytest

from shared.process.text_files import TEXT_BYTES_MAX, read_text_file
from vmpool.cli.app import _as_client_error

SECRET = "hunter2"


@pytest.mark.parametrize("content", [b"hunter2\n", b"hunter2\r\n", b"\xef\xbb\xbfhunter2\r\n"])
def test_line_ends_and_a_byte_order_mark_make_no_difference(content: bytes, tmp_path: Path) -> None:
    (file := tmp_path / "file").write_bytes(content)
    assert read_text_file(file) == f"{SECRET}\n"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1"])
def test_another_encoding_is_named_without_the_content(encoding: str, tmp_path: Path) -> None:
    (file := tmp_path / "file").write_bytes(f"{SECRET}é".encode(encoding))
    with pytest.raises(OSError, match="save it as UTF-8") as raised:
        read_text_file(file)
    shown = repr(raised.value) + "".join(traceback.format_exception(raised.value))
    assert SECRET not in shown.replace("\\x00", "")


def test_an_endless_file_is_refused() -> None:
    with pytest.raises(OSError, match=f"larger than the limit of {TEXT_BYTES_MAX >> 20} MiB"):
        read_text_file(Path("/dev/zero"))


def test_an_internal_error_of_the_cli_shows_no_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VMPOOL_DEBUG", raising=False)
    with pytest.raises(ValueError, match=SECRET) as raised:
        int(SECRET)
    message = str(_as_client_error(raised.value))
    assert "ValueError at" in message
    assert SECRET not in message
