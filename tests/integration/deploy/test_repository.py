"""apt reads the repository from `make release`, as it does for `vmpool pool update`."""

import json
import re
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.lab.preflight import LabFailed
from deploy.package.release import (
    CHECKSUMS,
    KEY_FILE,
    VALID_DAYS,
    add_package,
    assert_unmodified,
    build,
    main,
    write_indexes,
    write_web_ui_sbom,
)
from deploy.package.signing import SIGNING_KEY, SigningKey, signing_key
from pool_master.core.hosts.update_order import Machine
from shared.limits.names import SystemName
from shared.process.programs import run_program
from shared.untrusted.package_signature import SignatureError, assert_signed
from tests.source_files import ROOT
from tests.support.http import short_directory
from tests.support.small_package import new_key, small_package
from tests.support.tampered_repository import TAMPERINGS
from vmpool.client.errors import OperationError
from vmpool.machine.jobs.repository import (
    newer_version,
    open_repository,
    read_changelog,
    systems_of,
)

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ("gpg", "apt-get", "apt-ftparchive"))), reason="needs apt and GnuPG"
)
HOW_TO = Path("docs/development/releases.md")
SYSTEMS = [SystemName(f"debian{each}") for each in ("12_amd64", "13_amd64", "13_arm64")]


@pytest.fixture(scope="module")
def key() -> Iterator[SigningKey]:
    with new_key() as made:
        yield made


@pytest.fixture
def published(key: SigningKey, tmp_path: Path) -> Path:
    """A repository with two versions."""
    folder = tmp_path / "repository"
    for version in ("0.1.0", "0.2.0"):
        for system in SYSTEMS:
            add_package(folder, small_package(tmp_path, version, system, key))
        write_indexes(folder, key)
    return folder


def sources_of(published: Path) -> Path:
    """Write what the how-to has people write, with the key that is there now."""
    sources, key = published.with_name("vmpool.sources"), published.with_name(KEY_FILE)
    shutil.copy(published / KEY_FILE, key)
    lines = ("Types: deb", f"URIs: file:{published}", "Suites: debian12", "Components: main")
    sources.write_text("\n".join((*lines, f"Signed-By: {key}\n")))
    return sources


def test_each_system_gets_its_newest_package_with_what_it_changes(published: Path) -> None:
    with open_repository(sources_of(published)) as offered:
        for system in SYSTEMS:
            assert offered.version(system) == "0.2.0"
            package = offered.package(system)
            assert package.name == f"vmpool_0.2.0+{system}.deb"
            assert_signed(package, published.parent)
            assert read_changelog(package, "0.1.0") == "## 0.2.0\n\n- What is new."
            assert read_changelog(package, "0.2.0") == ""
        with pytest.raises(OperationError, match="debian14"):
            offered.version(SystemName("debian14_amd64"))


def test_a_development_version_is_offered_until_its_release(
    published: Path, key: SigningKey, tmp_path: Path
) -> None:
    system = SYSTEMS[0]
    for version, heading in (("0.3.0.dev0", "Unreleased"), ("0.3.0", "0.3.0")):
        add_package(published, small_package(tmp_path, version, system, key))
        write_indexes(published, key)
        with open_repository(sources_of(published)) as offered:
            assert offered.version(system) == version
            package = offered.package(system)
            assert read_changelog(package, "0.2.0") == f"## {heading}\n\n- What is new."
            assert read_changelog(package, version) == ""


@pytest.mark.parametrize("why", TAMPERINGS)
def test_nothing_is_installed_from_a_tampered_repository(
    why: str, published: Path, key: SigningKey
) -> None:
    sources = sources_of(published)

    def take() -> str:
        with open_repository(sources) as offered:
            return f"{offered.version(SYSTEMS[1])} in {offered.package(SYSTEMS[1])}"

    assert take().startswith("0.2.0")
    TAMPERINGS[why](published, key)
    with pytest.raises(OperationError, match=why):
        take()


def test_an_error_is_explained_whatever_the_users_language(
    published: Path, key: SigningKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LANGUAGE", "de")
    why = "its index is out of date"
    TAMPERINGS[why](published, key)
    with (
        open_repository(sources_of(published)) as offered,
        pytest.raises(OperationError, match=why),
    ):
        offered.version(SYSTEMS[1])


def test_expired_package_lists_are_signed_again_without_building_anything(
    published: Path, key: SigningKey
) -> None:
    TAMPERINGS["its index is out of date"](published, key)
    build(published, [], key)
    with open_repository(sources_of(published)) as offered:
        assert offered.version(SYSTEMS[1]) == "0.2.0"
    assert f"lists {VALID_DAYS} days after they were signed" in HOW_TO.read_text()


def test_a_repository_with_older_versions_than_the_pool_has_is_refused(published: Path) -> None:
    def newer_than(version: str) -> str:
        has = frozenset({version})
        machine = Machine(name="n1", address="192.0.2.1", versions=has, system=SYSTEMS[0])
        with open_repository(sources_of(published)) as offered:
            return newer_version(offered, [machine])

    assert newer_than("0.1.0") == "0.2.0"
    assert newer_than("0.2.0") == ""
    with pytest.raises(OperationError, match=r"has only 0\.2\.0, which is older than 0\.3\.0"):
        newer_than("0.3.0")


def test_a_hosts_system_name_cannot_choose_the_package_source() -> None:
    machines = [
        Machine(name="n1", address="192.0.2.1", versions=frozenset({"0.1.0"}), system=system)
        for system in (
            *SYSTEMS,
            "",
            "../../etc_x",
            "/etc_x",
            "debian13\nTrusted: yes_amd64",
            "a_b_c",
        )
    ]
    assert systems_of(machines) == SYSTEMS


def test_the_next_release_signs_no_foreign_files(
    published: Path, key: SigningKey, tmp_path: Path
) -> None:
    assert_unmodified(published, key)
    assert_unmodified(tmp_path / "new", key)
    with new_key() as other, pytest.raises(LabFailed):
        assert_unmodified(published, other)

    add_package(published, small_package(tmp_path, "0.3.0"))
    with pytest.raises(LabFailed):
        assert_unmodified(published, key)
    (published / CHECKSUMS).unlink()
    with pytest.raises(LabFailed):
        assert_unmodified(published, key)


@pytest.fixture
def gnupg(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A publisher's own GnuPG, without a key."""
    with short_directory() as home:
        home.chmod(0o700)
        monkeypatch.setenv("GNUPGHOME", str(home))
        yield
        subprocess.run(["gpgconf", "--kill", "all"], check=True)


@pytest.mark.usefixtures("gnupg")
def test_one_key_follows_another_as_the_how_to_says(tmp_path: Path) -> None:
    makes, joins = re.findall(r"^\(?gpg .*", HOW_TO.read_text(), re.MULTILINE)
    makes = makes.replace("gpg", "gpg --batch --passphrase ''")  # Nobody is there to choose one.
    joins = joins.replace("OLD", '"vmpool packages"').replace("NEW", "next")
    for command in (makes, makes.replace("vmpool packages", "next"), joins):
        subprocess.run(["sh", "-ec", command], check=True, cwd=tmp_path)

    def signed_by(name: str) -> tuple[Path, Path]:
        """Return a package, and the folder with the key that machines get with it."""
        folder = tmp_path / Path(name).stem
        folder.mkdir()
        with signing_key(name) as key:
            (folder / KEY_FILE).write_bytes(key.export_public_key())
            return small_package(folder, "0.2.0", key=key), folder

    _, old = signed_by("vmpool packages")
    between, both = signed_by(str(tmp_path / "both.gpg"))
    last, _ = signed_by("next")
    assert_signed(between, old)
    assert_signed(last, both)
    with pytest.raises(SignatureError):
        assert_signed(last, old)


def test_the_web_uis_dependencies_are_listed(tmp_path: Path) -> None:
    write_web_ui_sbom(tmp_path, "0.2.0")
    listed = json.loads((tmp_path / "vmpool-page-0.2.0.cdx.json").read_bytes())
    assert listed["bomFormat"] == "CycloneDX"
    assert {"preact", "uplot"} <= {each["name"] for each in listed["components"]}
    assert "esbuild" not in {each["name"] for each in listed["components"]}


def test_a_release_without_a_key_says_how_to_make_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(SIGNING_KEY, raising=False)
    with pytest.raises(SystemExit, match="gpg --quick-generate-key"):
        main(tmp_path, ["trixie"])


def test_a_site_is_built_only_for_the_tag_of_this_version() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    refused = run_program(["make", "release-site", "TAG=v0.0.1"], timeout_s=60.0, cwd=ROOT)
    assert refused.returncode
    assert f"use TAG=v{version}" in refused.stderr
    accepted = run_program(["make", "check-tag", f"TAG=v{version}"], timeout_s=60.0, cwd=ROOT)
    assert accepted.returncode == 0, accepted.stderr


def test_the_checksums_name_every_package(published: Path) -> None:
    named = {line.split()[1] for line in (published / CHECKSUMS).read_text().splitlines()}
    assert named == {str(x.relative_to(published)) for x in published.rglob("*.deb")}
