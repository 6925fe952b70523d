"""Services and dpkg agree on the order of versions."""

import shutil
import subprocess
from itertools import pairwise
from typing import Final

import pytest

from shared.process.version import installed_version
from shared.protocol.package_versions import (
    from_debian_version,
    is_prerelease,
    to_debian_version,
    version_key,
)

ASCENDING: Final = (
    *("0.1.9", "0.2.0.dev0", "0.2.0.dev2", "0.2.0.dev10", "0.2.0rc1"),
    *("0.2.0", "0.2.1.dev0", "0.2.1", "0.10.0"),
)


@pytest.mark.parametrize("text", ["", "unknown", pytest.param("9" * 5_000, id="long")])
def test_any_other_text_is_older_than_all_versions(text: str) -> None:
    assert version_key(text) < version_key("0.0.1.dev0")


@pytest.mark.parametrize(("older", "newer"), [*pairwise(ASCENDING)])
def test_a_prerelease_is_older_than_its_release(older: str, newer: str) -> None:
    assert version_key(older) < version_key(newer)


@pytest.mark.skipif(shutil.which("dpkg") is None, reason="needs dpkg")
@pytest.mark.parametrize(("older", "newer"), [*pairwise(ASCENDING)])
def test_dpkg_orders_packages_in_the_same_way(older: str, newer: str) -> None:
    first, second = (f"{to_debian_version(each)}+debian12" for each in (older, newer))
    subprocess.run(["dpkg", "--compare-versions", first, "lt", second], check=True)


@pytest.mark.parametrize(
    ("version", "packaged"),
    [("0.2.0.dev0", "0.2.0~dev0"), ("0.2.0rc1", "0.2.0~rc1"), ("0.2.0", "0.2.0")],
)
def test_a_package_has_a_tilde_before_the_suffix(version: str, packaged: str) -> None:
    assert to_debian_version(version) == packaged
    assert from_debian_version(f"{packaged}+debian12") == version
    assert is_prerelease(version) == (version != packaged)


def test_the_installed_version_has_a_supported_form() -> None:
    version = installed_version()
    assert version_key(version) > version_key("0")
    assert from_debian_version(to_debian_version(version)) == version
