"""A change of a memory image's cookie never damages the image."""

import struct
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.qemu.memory_images import update_cookie
from shared.xenapi.errors import UnsafeImage

XML: Final = b"<domain/>\0"
HEADER: Final = struct.pack("=16s5I56x", b"LibvirtQemudSave", 2, 200, 1, 0, len(XML))
IMAGE: Final = HEADER + (XML + b"first").ljust(200, b"\0") + b"memory"


def cookie_of(image: bytes) -> bytes:
    (offset,) = struct.unpack_from("=I", image, 32)
    return image[len(HEADER) + offset :].partition(b"\0")[0]


def test_the_old_cookie_stays_valid_until_the_header_changes(tmp_path: Path) -> None:
    path = tmp_path / "image"
    path.write_bytes(IMAGE)
    for number in range(20):
        before = path.read_bytes()
        update_cookie(path, lambda old: "b" * 40 if "a" in old else "a" * 30)
        after = path.read_bytes()
        assert cookie_of(after) == (b"b" * 40 if number % 2 else b"a" * 30)
        assert cookie_of(before[: len(HEADER)] + after[len(HEADER) :]) == cookie_of(before)
        assert after[len(HEADER) :].startswith(XML)
        assert after[len(HEADER) + 200 :] == b"memory"


def test_an_image_is_not_written_in_vain_beyond_its_header_or_through_a_link(
    tmp_path: Path,
) -> None:
    path, link = tmp_path / "image", tmp_path / "link"
    path.write_bytes(IMAGE)
    link.symlink_to(path)
    update_cookie(path, lambda old: old)
    with pytest.raises(UnsafeImage, match="no room"):
        update_cookie(path, lambda _: "x" * 190)
    with pytest.raises(UnsafeImage):
        update_cookie(link, str.upper)
    assert path.read_bytes() == IMAGE
