"""The ordering of vmpool's versions, and their form in Debian packages.

Services report a version as Python does: 0.2.0.dev0 < 0.2.0rc1 < 0.2.0 < 0.2.1. dpkg would sort the
first two after 0.2.0, so a package has a tilde before the suffix, as in 0.2.0~dev0+debian12. There
are no other suffixes, because Python and dpkg would order them differently.
"""

import re
from typing import Final

# The suffixes in ascending order. A release has none.
_STAGES: Final = ("dev", "rc", "")
_VERSION: Final = re.compile(r"(?P<release>[0-9.]*?)(?:\.?(?P<stage>dev|rc)(?P<number>[0-9]+))?")
# Clients and hosts supply versions, and `int` refuses a very long number.
_CHARACTERS_MAX: Final = 100


def version_key(version: str) -> tuple[list[int], int, int]:
    """Return the sort key of a version. A text that is not a version sorts before all versions."""
    found = _VERSION.fullmatch(version)
    if found is None or len(version) > _CHARACTERS_MAX:
        return [], 0, 0
    release = [int(number) for number in found["release"].split(".") if number]
    return release, _STAGES.index(found["stage"] or ""), int(found["number"] or 0)


def is_prerelease(version: str) -> bool:
    """Return whether a version is a development version or a release candidate."""
    found = _VERSION.fullmatch(version)
    return bool(found and found["stage"])


def to_debian_version(version: str) -> str:
    """Return the version of a package, without the "+" suffix that names the Debian release."""
    return re.sub(r"\.?(dev|rc)", r"~\1", version)


def from_debian_version(package_version: str) -> str:
    """Return the version that the services of a package report. Any "+" suffix is removed."""
    return package_version.partition("+")[0].replace("~dev", ".dev").replace("~rc", "rc")
