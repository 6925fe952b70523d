"""The memory and file system usage of a guest is correct, or else unknown."""

import json
from typing import Any, Final

import pytest

from host_agent.core.metrics.domain_stats import guest_levels
from host_agent.core.metrics.filesystems import RESPONSE_LENGTH_MAX, parse_filesystems
from shared.protocol.filesystems import FILESYSTEMS_MAX, MOUNT_POINT_LENGTH_MAX, Filesystem

BALLOON: Final = {
    "balloon.current": 1_000,
    "balloon.maximum": 1_000,
    "balloon.available": 900,
    "balloon.usable": 700,
    "balloon.unused": 50,
    "balloon.last-update": 5_000,
}


def test_the_page_cache_is_not_used_memory() -> None:
    assert guest_levels(BALLOON, 5_010)["memory_used"] == 200 * 1024


@pytest.mark.parametrize(
    "changes",
    [
        {"balloon.last-update": 4_000},
        {"balloon.last-update": 0},
        {"balloon.usable": None},
        {"balloon.available": None},
        {"balloon.usable": 901},
        {"balloon.available": 2**60},
    ],
)
def test_outdated_missing_or_impossible_memory_usage_is_unknown(changes: dict[str, Any]) -> None:
    levels = guest_levels({k: v for k, v in (BALLOON | changes).items() if v is not None}, 5_010)
    assert "memory_used" not in levels
    assert levels["memory"] == 1_000 * 1024


def mount(device: str, path: str, kind: str = "ext4", used: object = 5) -> dict[str, object]:
    return {"name": device, "mountpoint": path, "type": kind, "used-bytes": used, "total-bytes": 10}


def parsed(*mounts: object) -> tuple[Filesystem, ...]:
    found = parse_filesystems(json.dumps({"return": mounts}))
    assert found is not None
    return found


def test_images_and_bind_mounts_are_ignored() -> None:
    assert parsed(
        mount("vda1", "/var/lib/docker"),
        mount("vda1", "/"),
        mount("loop0", "/snap/core/1", "squashfs", 10),
        mount("sr0", "/media/cdrom", "iso9660", 10),
        mount("vdb", "/srv", "xfs", 9),
    ) == (("/srv", 9, 10), ("/", 5, 10))


def test_windows_volumes_are_named_by_drive_letter() -> None:
    assert parsed(
        mount("\\\\?\\Volume{1}\\", "C:\\", "NTFS"),
        mount("\\\\?\\Volume{2}\\", "System Reserved", "NTFS", 10),
        mount("\\\\?\\Volume{3}\\", "D:\\", "CDFS", 10),
        mount("\\\\?\\Volume{4}\\", "E:\\", "UDF", 10),
    ) == (("C:\\", 5, 10),)


def test_reserved_blocks_are_counted_as_by_df() -> None:
    sizes = {"used-bytes": 941, "total-bytes": 950, "total-bytes-privileged": 1_000}
    assert parsed(mount("vda1", "/") | sizes)[0].percent == 100


def test_a_hostile_list_becomes_short_and_printable_and_keeps_the_fullest() -> None:
    invalid = [mount("x", "/x", used=x) for x in (-1, 11, 2**70, "5", None, float("nan"))]
    many = [mount(f"d{n}", f"/\x1b[2J\n\ud800{'a' * 300}{n}") for n in range(1_000)]
    empty = mount("y", "/y", used=0) | {"total-bytes": 0}
    found = parsed(None, [], {}, empty, *invalid, *many, mount("z", "/z", used=10))
    assert found[0].mount_point == "/z"
    assert len({x.mount_point for x in found}) == FILESYSTEMS_MAX
    assert all(x.mount_point.isprintable() for x in found)
    assert max(len(x.mount_point) for x in found) == MOUNT_POINT_LENGTH_MAX


def test_a_malformed_or_huge_response_is_unknown() -> None:
    huge = '{"return": []}' + " " * RESPONSE_LENGTH_MAX
    for response in ("", "7", '{"return": 7}', "[" * 100_000, "9" * 10_000, huge):
        assert parse_filesystems(response) is None
