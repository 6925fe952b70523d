"""QEMU's versioned machine types, such as pc-q35-7.2, and the range that a host offers.

See docs/design/migration.md#cpu-features-and-machine-types.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from shared.hardware.key_rules import KeyRule

Version = tuple[int, ...]

# The key in host.software_version, with a value such as "i440fx 1.4-7.2, q35 2.4-7.2".
MACHINE_TYPES: Final = "machine-types"
# Matches only version numbers that QEMU's release scheme produces, so that every version between
# a host's oldest and newest exists.
MACHINE_TYPE_NAME: Final = re.compile(
    r"pc-(i440fx|q35)-(1\.[4-7]|2\.(?:1[0-2]|[0-9])|3\.[01]|(?:[4-9]|[1-9][0-9])\.[0-2])(?![.0-9])"
)
_RANGE: Final = re.compile(r"(i440fx|q35) (\d{1,2}\.\d{1,2})-(\d{1,2}\.\d{1,2})", re.ASCII)


class MachineType(NamedTuple):
    """A machine type: the chipset "i440fx" or "q35", and a QEMU version as (major, minor)."""

    chipset: str
    version: Version

    def __str__(self) -> str:
        """Return QEMU's name of the machine type."""
        return f"pc-{self.chipset}-{format_version(self.version)}"


@lru_cache
def parse_machine_type(name: str) -> MachineType | None:
    """Return the machine type with this name, or None for an alias or an unknown name."""
    found = MACHINE_TYPE_NAME.fullmatch(name)
    return MachineType(found[1], parse_version(found[2])) if found else None


def parse_version(text: str) -> Version:
    """Convert a version such as "7.2" to a tuple of numbers."""
    return tuple(map(int, text.split(".")))


def format_version(version: Version) -> str:
    """Convert a tuple of numbers to a version such as "7.2"."""
    return ".".join(map(str, version))


def format_ranges(names: Iterable[str]) -> str:
    """Return the value of MACHINE_TYPES for a host that offers the machine types `names`."""
    versions: dict[str, list[Version]] = {}
    for chipset, version in sorted(filter(None, map(parse_machine_type, names))):
        versions.setdefault(chipset, []).append(version)
    return ", ".join(
        f"{chipset} {format_version(each[0])}-{format_version(each[-1])}"
        for chipset, each in versions.items()
    )


@lru_cache
def parse_range(ranges: str, chipset: str) -> tuple[Version, Version] | None:
    """Return the chipset's oldest and newest version in a value of MACHINE_TYPES, or None."""
    for found in _RANGE.finditer(ranges):
        if found[1] == chipset:
            return parse_version(found[2]), parse_version(found[3])
    return None


def _check(text: str) -> tuple[str, str]:
    return (text, "") if parse_machine_type(text) else ("", f"it takes {MACHINE_TYPE_RULE.takes}")


MACHINE_TYPE_RULE: Final = KeyRule(
    "a QEMU machine type such as pc-i440fx-7.2 or pc-q35-10.0", _check
)
