"""The ordering of vmpool's versions, and their form in Debian packages.

Services report a version as Python does: 0.2.0.dev0 < 0.2.0rc1 < 0.2.0 < 0.2.1. dpkg would sort the
first two after 0.2.0, so a package has a tilde before the suffix, as in 0.2.0~dev0+debian12. There
are no other suffixes, because Python and dpkg would order them differently.
"""

import re
from typing import Final

from packaging.version import Version

_OLDEST: Final = Version("0.dev0")


def version_key(version: str) -> Version:
    """Return the sort key of a version. A text that is not a version sorts before all versions."""
    try:
        return Version(version)
    except ValueError:  # `int` raises it for a very long number.
        return _OLDEST


def is_prerelease(version: str) -> bool:
    """Return whether a version is a development version or a release candidate."""
    return (key := version_key(version)) != _OLDEST and key.is_prerelease


def to_debian_version(version: str) -> str:
    """Return the version of a package, without the "+" suffix that names the Debian release."""
    return re.sub(r"\.?(dev|rc)", r"~\1", version)


def from_debian_version(package_version: str) -> str:
    """Return the version that the services of a package report. Any "+" suffix is removed."""
    return package_version.partition("+")[0].replace("~dev", ".dev").replace("~rc", "rc")
