"""Everything that is installed or shipped is pinned by hash, and the pins match the project."""

import json
import re
from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from deploy.dependencies import nats_server
from deploy.dependencies.nats_server import ARCHITECTURES
from deploy.lab.preflight import LabFailed
from deploy.package import sbom
from deploy.package.lock import (
    LOCK_DIRECTORY,
    ROOT,
    format_header,
    list_pins,
    read_inputs,
)
from pool_master.shell.process.nats_server import is_supported, parse_version

INPUTS: Final = read_inputs()
# Nothing else is allowed in a lock file: no URL, no path, no option, and no entry without a hash.
ENTRY: Final = r"[\w.-]+==[\w.!+]+( ; [^\n/]+)?( \\\n    --hash=sha256:[0-9a-f]{64})+\n"


def read_pins(name: str) -> list[Requirement]:
    return [Requirement(pin) for pin in list_pins((LOCK_DIRECTORY / f"{name}.txt").read_text())]


@pytest.mark.parametrize("name", INPUTS)
def test_a_lock_file_matches_pyproject_toml_and_has_only_hashed_versions(name: str) -> None:
    text, header = (LOCK_DIRECTORY / f"{name}.txt").read_text(), format_header(INPUTS[name])
    assert text.startswith(header), "pyproject.toml has changed: run `make lock`"
    assert re.sub(ENTRY, "", text.removeprefix(header)) == ""
    for wanted in map(Requirement, INPUTS[name]):
        pins = [pin for pin in read_pins(name) if pin.name == canonicalize_name(wanted.name)]
        versions = [each.version for pin in pins for each in pin.specifier]
        assert versions, f"{wanted} is not locked"
        assert all(version in wanted.specifier for version in versions), wanted


def test_the_lock_files_can_be_installed_together() -> None:
    assert {path.stem for path in LOCK_DIRECTORY.glob("*.txt")} == {*INPUTS}
    versions: dict[tuple[str, str], str] = {}
    for pin in (pin for name in INPUTS for pin in read_pins(name)):
        version = str(pin.specifier)
        assert versions.setdefault((pin.name, str(pin.marker)), version) == version, pin
    with_fallback = [name for name in INPUTS if sbom.FALLBACK in {p.name for p in read_pins(name)}]
    assert with_fallback == ["nats-fallback"]


def test_every_package_of_the_web_ui_has_a_hash_and_no_url() -> None:
    packages = json.loads((ROOT / "ui/package-lock.json").read_bytes())["packages"]
    del packages[""]
    for name, package in packages.items():
        assert package.get("integrity", "").startswith("sha512-"), name
        assert "resolved" not in package, name


@pytest.mark.parametrize("path", [".ci/run", ".github/workflows/test.yml"])
def test_ci_runs_both_suites(path: str) -> None:
    assert " make --keep-going test test-system\n" in (ROOT / path).read_text()


def test_the_actions_of_the_workflows_are_pinned_by_commit() -> None:
    for workflow in (ROOT / ".github/workflows").iterdir():
        for action in re.findall(r"uses: (\S+)", workflow.read_text()):
            assert re.fullmatch(r"[\w/-]+@[0-9a-f]{40}", action), workflow.name


def test_a_supported_nats_server_is_pinned_for_each_architecture() -> None:
    pins = nats_server.read_pins()
    assert {*pins} == {*ARCHITECTURES.values()}
    for pin in pins.values():
        assert is_supported(parse_version(pin.version))
        assert re.fullmatch("[0-9a-f]{64}", pin.sha256)


@pytest.mark.parametrize("components", [[], [{"name": sbom.FALLBACK}]])
def test_only_a_package_with_debians_nats_server_can_be_released(
    tmp_path: Path, components: list[dict[str, str]]
) -> None:
    file = tmp_path / "vmpool.cdx.json"
    metadata = {"tools": {"components": []}, "component": {"bom-ref": "vmpool"}}
    file.write_text(
        json.dumps({"metadata": metadata, "components": components, "dependencies": []})
    )
    with pytest.raises(LabFailed, match="cannot be released"):
        sbom.assert_releasable(file)
    sbom.add_non_python_components(file)
    assert (nats_server.local_pin()[1].sha256 in file.read_text()) == (not components)
    if components:
        with pytest.raises(LabFailed, match="cannot be released"):
            sbom.assert_releasable(file)
    else:
        sbom.assert_releasable(file)
