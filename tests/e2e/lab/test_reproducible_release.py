"""Two release builds of one commit contain the same versions of everything."""

import hashlib
import json
import subprocess
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from deploy.package.fresh import build_in_clone, fresh_clone
from deploy.package.lock import LOCK_DIRECTORY, list_pins
from deploy.package.rootfs import run
from deploy.package.sbom import assert_releasable
from deploy.package.signing import signing_key
from tests.support.lab.roots import ROOTS

pytestmark = [*ROOTS, pytest.mark.nightly]


@pytest.mark.timeout(3_600)
def test_two_builds_contain_the_same_files_and_only_locked_versions(tmp_path: Path) -> None:
    # The working tree can change between the builds, because the release check rewrites its page.
    commit = subprocess.check_output(["git", "stash", "create"], text=True).strip() or "HEAD"
    packages = []
    with signing_key("") as key:
        for directory in (tmp_path / "a", tmp_path / "b"):
            with fresh_clone(directory / "system", "trixie", commit=commit) as clone:
                packages.append(build_in_clone(clone, directory, key, is_release=True))
    first, second = (package.with_suffix(".cdx.json") for package in packages)
    assert first.read_text() == second.read_text()
    assert hash_contents(packages[0]) == hash_contents(packages[1])

    # Two builds on one day would also agree without a lock file.
    assert_releasable(first)
    sbom = json.loads(first.read_bytes())
    listed = {
        f"{canonicalize_name(each['name'])}=={each['version']}"
        for each in (*sbom["components"], *sbom["metadata"]["tools"]["components"])
        if "supplier" not in each and not each["name"].startswith("cyclonedx")
    }
    locked = "".join(
        (LOCK_DIRECTORY / f"{name}.txt").read_text() for name in ("build", "runtime", "libvirt")
    )
    pins = [Requirement(pin) for pin in list_pins(locked)]
    assert listed <= {f"{pin.name}{pin.specifier}" for pin in pins}
    assert listed >= {f"{p.name}{p.specifier}" for p in pins if not p.marker and p.name != "uv"}


def hash_contents(package: Path) -> dict[str, str]:
    """Return the hash of each file, or "" if the file records the time or directory of the build."""
    root = package.parent / "contents"
    run("dpkg-deb", "--extract", str(package), str(root))
    hashes = {}
    for path in (path for path in root.rglob("*") if path.is_file() and not path.is_symlink()):
        varies = path.suffix == ".pyc" or path.name == "RECORD" or path.match("libvirtmod*.so")
        digest = "" if varies else hashlib.sha256(path.read_bytes()).hexdigest()
        hashes[str(path.relative_to(root))] = digest
    return hashes
