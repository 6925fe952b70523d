"""The length and number of an archive's headers are not trusted."""

import io
import tarfile

import pytest

from shared.untrusted import archives
from shared.untrusted.archives import open_untrusted_tar


def archive_of(files: dict[str, bytes]) -> io.BytesIO:
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    made.seek(0)
    return made


@pytest.fixture(autouse=True)
def _short_headers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archives, "HEADERS_BYTES_MAX", 10_000)


def test_file_content_does_not_count_towards_the_header_limit() -> None:
    content = open_untrusted_tar(archive_of({"a": b"", "disk": bytes(50_000)})).extractfile("disk")
    assert content is not None
    assert content.read() == bytes(50_000)


@pytest.mark.parametrize("names", [["x" * 20_000], [str(number) for number in range(30)]])
def test_a_long_header_and_many_short_ones_are_refused(names: list[str]) -> None:
    with pytest.raises(tarfile.ReadError, match="too long"):
        open_untrusted_tar(archive_of(dict.fromkeys(names, b"")))
