"""Derives AppArmor rules for a guest's images from libvirt's XML, and adds them to a profile.

shell/libvirt/apparmor.py explains why libvirt's own rules are not sufficient. The syntax is that of
apparmor.d(5). Paths in rules must not contain symbolic links.
"""

import re
from collections.abc import Collection, Iterable
from typing import Final
from xml.etree.ElementTree import Element

import defusedxml.ElementTree

from host_agent.core.domains.images_xml import source_path

# As libvirt writes it.
VHOST_NET_RULE: Final = '  "/dev/vhost-net" rw,\n'
# Quotes, control characters, and the characters of patterns and variables.
_SPECIAL_CHARACTER: Final = re.compile(r'[\x00-\x1f"\\*?\[\]{}^]')
_GENERATED_INCLUDE: Final = re.compile(
    r"^[ \t]*#?include (if exists )?<libvirt/libvirt-[-0-9a-f]+\.files>.*\n", re.MULTILINE
)
_DENIED_VOLUME: Final = re.compile(r'^  deny "(/dev/dm-\d+)" w,$', re.MULTILINE)


def has_generated_profile(xml: str) -> bool:
    """Return whether libvirt maintains an AppArmor profile for the running domain with this XML."""
    label = "seclabel[@model='apparmor'][@type='dynamic']/label"
    return defusedxml.ElementTree.fromstring(xml).find(label) is not None


def is_kvm_domain(xml: str) -> bool:
    """Return whether the domain with this XML uses KVM. Only such a domain uses vhost-net."""
    return bool(defusedxml.ElementTree.fromstring(xml).get("type") == "kvm")


def writable_images(*definitions: str) -> list[str]:
    """Return the paths of the active images of all writable disks in these domain or disk XMLs."""
    disks = _disks(definitions)
    return _paths(disk.find("source") for disk in disks if disk.find("readonly") is None)


def read_only_images(*definitions: str) -> list[str]:
    """Return the paths of all backing images and read-only disks in these domain or disk XMLs.

    An image that is also a writable disk is omitted.
    """
    disks, writable = _disks(definitions), writable_images(*definitions)
    sources = (disk.find("source") for disk in disks)
    backing = (source for disk in disks for source in disk.iterfind(".//backingStore/source"))
    return [path for path in _paths((*sources, *backing)) if path not in writable]


def job_targets(xml: str) -> list[str]:
    """Return the paths of the mirrors in a domain's XML, or of the targets in a backup job's XML."""
    root = defusedxml.ElementTree.fromstring(xml)
    return _paths((*root.findall("devices/disk/mirror/source"), *root.findall("disks/disk/target")))


def _disks(definitions: Iterable[str]) -> list[Element]:
    roots = map(defusedxml.ElementTree.fromstring, definitions)
    return [disk for root in roots for disk in root.iter("disk")]


def _paths(sources: Iterable[Element | None]) -> list[str]:
    return list(dict.fromkeys(filter(None, map(source_path, sources))))


def missing_rules(rules: str, *, writable: Iterable[str], read_only: Collection[str]) -> str:
    """Return the lines that `rules` lacks to allow exactly this access to these paths."""
    wanted = (
        *(f"  {_quote(path)} rwk,\n" for path in writable),
        *(f"  {_quote(path)} rk,\n" for path in read_only),
        *map(_deny_rule, read_only),
    )
    return "".join(rule for rule in wanted if rule not in rules)


def without_former_volumes(rules: str, *, read_only: Collection[str]) -> str:
    """Return `rules` without those for write-protected volumes that are not in `read_only`.

    The kernel reuses device numbers, so a stale deny rule would apply to the guest's next volume.
    """
    former = [_quote(path) for path in _DENIED_VOLUME.findall(rules) if path not in read_only]
    lines = rules.splitlines(keepends=True)
    return "".join(line for line in lines if not any(path in line for path in former))


def with_generated_rules(profile: str, rules: str) -> str:
    """Return a profile that contains libvirt's generated `rules` instead of including their file."""
    return _GENERATED_INCLUDE.sub(lambda _: rules, profile)


def with_write_access(profile: str, paths: Collection[str]) -> str:
    """Return a profile that allows writes to `paths`, and has no own rule that denies them."""
    for path in paths:
        # libvirt does not escape the path.
        profile = profile.replace(_deny_rule(path), "").replace(f'  deny "{path}" w,\n', "")
    body, brace, rest = profile.rpartition("\n}")
    return "".join((body, *(f"\n  {_quote(path)} rwk," for path in paths), brace, rest))


def _deny_rule(path: str) -> str:
    return f"  deny {_quote(path)} w,\n"


def _quote(path: str) -> str:
    escaped = _SPECIAL_CHARACTER.sub(lambda found: f"\\x{ord(found[0]):02x}", path)
    return f'"{escaped}"'
