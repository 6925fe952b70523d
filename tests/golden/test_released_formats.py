"""The formats and names of a release can only be added to, also by editing the golden files."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from msgspec import Struct

from shared.protocol.package_versions import is_prerelease, version_key
from tests.golden import releases
from tests.golden.releases import Files
from tests.golden.shapes import compare_shapes, wire_types

CHECKLIST: Final = "see the release checklist in CONTRIBUTING.md"


def find_breaks(released: Files, current: Files, kinds: list[type]) -> Iterator[str]:
    """Yield each change since a release that is not an addition. `kinds` are the wire types."""
    for name, text in released.items():
        is_sample = name.startswith("events/") or name.endswith(".xml")
        if is_sample and current.get(name) != text:
            yield f"{name} was changed or deleted"
    shapes = compare_shapes(json.loads(released["shapes.json"]), kinds)
    yield from (f"shapes.json: {problem}" for problem in shapes.broken)
    names = json.loads(current["names.json"])
    for category, old in json.loads(released["names.json"]).items():
        yield from (f"names.json: {x}" for x in sorted({*old} - {*names.get(category, ())}))
    messages = json.loads(current["protocol.json"])
    for message, members in json.loads(released["protocol.json"]).items():
        if not members.items() <= messages.get(message, {}).items():
            yield f"protocol.json: {message}"


def test_the_formats_of_every_release_were_only_added_to() -> None:
    for version in releases.frozen_versions():
        files = releases.released_files(version), releases.current_files()
        breaks = [*find_breaks(*files, wire_types())]
        advice = f"incompatible with {version} (see docs/design/installation.md#compatibility):"
        assert not breaks, "\n".join([advice, *breaks])


def test_a_release_has_exactly_its_frozen_formats() -> None:
    version = releases.project_version()
    if not is_prerelease(version):
        assert version in releases.frozen_versions(), f"{version} is not frozen: {CHECKLIST}"
        frozen, current = releases.released_files(version), releases.current_files()
        changed = sorted({name for name, _ in frozen.items() ^ current.items()})
        assert changed == [], f"{version} is frozen: raise the version in pyproject.toml"


def test_every_earlier_release_has_its_commit_and_an_unchanged_archive() -> None:
    recorded, frozen = releases.recorded_releases(), releases.frozen_versions()
    current = version_key(releases.project_version())
    earlier = {version for version in frozen if version_key(version) != current}
    assert earlier <= {*recorded} <= {*frozen}, CHECKLIST
    for version, release in recorded.items():
        assert releases.archive_digest(version) == release.archive_sha256, "restore it from Git"


class Export(Struct):
    disk: str


SAMPLE: Final = {
    "events/VmPaused.v1.json": "[]",
    "version_1_domains.xml": "<domain/>",
    "shapes.json": json.dumps(compare_shapes({}, [Export]).additions),
    "names.json": '{"metrics": ["a", "b"]}',
    "protocol.json": '{"Export": {"disk": true}}',
}


def test_additions_break_no_release() -> None:
    added = {
        "events/VmPaused.v2.json": "[]",
        "names.json": '{"metrics": ["a", "b", "c"], "settings": ["d"]}',
        "protocol.json": '{"Export": {"disk": true, "port": false}}',
    }
    assert [*find_breaks(SAMPLE, SAMPLE | added, [Export])] == []


@pytest.mark.parametrize("name", SAMPLE)
def test_an_emptied_golden_file_hides_no_break(name: str) -> None:
    kinds: list[type] = [] if name == "shapes.json" else [Export]
    breaks = [*find_breaks(SAMPLE, SAMPLE | {name: "{}"}, kinds)]
    assert breaks
    assert all(each.startswith(name) for each in breaks)


def test_a_release_is_frozen_once_and_loses_only_its_retired_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(releases, "RELEASED", tmp_path)
    monkeypatch.setattr(releases, "current_files", lambda: SAMPLE)
    releases.freeze("99.0.0")
    assert releases.released_files("99.0.0") == SAMPLE
    for version in ("99.0.0", "99.1.0.dev0"):
        with pytest.raises(SystemExit, match="version in pyproject"):
            releases.freeze(version)

    monkeypatch.setitem(
        releases.RETIRED, "99.0.0", {"names.json: a": "", "shapes.json: Export": ""}
    )
    remaining = {"names.json": '{"metrics": ["b"]}', "shapes.json": "{}"}
    assert releases.released_files("99.0.0") == SAMPLE | remaining
