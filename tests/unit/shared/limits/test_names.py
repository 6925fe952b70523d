"""Safe names for paths, commands and files, and that every name is validated."""

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NewType

import pytest

from shared.limits import names
from shared.limits.names import validate
from shared.xenapi.errors import InvalidValue
from tests.fuzz.texts import HOSTILE
from tests.source_files import PRODUCT

ROOT: Final = Path(__file__).parents[4]
UUID: Final = "3f8e6b1c-7d52-4a09-9c1e-5b2a8d4f6e70"
GOOD: Final = {
    "is_interface_name": ("eth0", "br-lan.7", "xapi1"),
    "is_uuid": (UUID,),
    "is_image_name": (f"{UUID}.qcow2", f"{UUID}.raw"),
    "is_iso_name": ("Debian 13, Büro.ISO", "..iso"),
    "is_image_format": ("qcow2", "raw"),
    "is_directory_path": ("/", "/srv/Büro 1/..disks", "/a,b"),
    "is_share": ("nas:/srv", "[fd00::1]:/a b"),
    "is_server": ("nas", "10.0.0.1", "fd00::1", "[fd00::1]:25", "mail.example.org:587"),
    "is_dns_name": ("nas", "s3.eu-1.example.org"),
    "is_guest_address": ("10.0.0.1", "fd00::1"),
    "is_store_name": ("vg0", "ceph_pool+1"),
    "is_system_name": ("debian13_amd64", "ubuntu24.04_arm64"),
    "is_device": ("/dev/sdb", "/dev/disk/by-id/scsi-0:0"),
    "is_mail_address": ("a@example.org", "Anna O'Neill <a+b@example.org>", "root"),
    "is_url": ("https://nas.example/a?b=c",),
    "is_pci_address": ("0000:03:00.1",),
    "is_usb_port": ("1-2", "3-1.4.2"),
}
# What some of the hostile texts are to those who make arguments, paths and options of them one by
# one.
HARMLESS: Final = {"is_directory_path": ("/srv/a,evil=1",)}


@pytest.mark.parametrize("name", [name for name in vars(names) if name.startswith("is_")])
def test_valid_names_are_accepted_and_injections_rejected(name: str) -> None:
    is_one = getattr(names, name)
    assert [text for text in GOOD[name] if not is_one(text)] == []
    assert [text for text in (*HOSTILE, "") if is_one(text)] == [*HARMLESS.get(name, ())]
    with pytest.raises(InvalidValue) as refused:
        validate("a\n", is_one, "field")
    assert refused.value.description == ["INVALID_VALUE", "field", "a\n"]


def test_name_types_are_created_only_by_validation() -> None:
    kinds = {name for name, kind in vars(names).items() if isinstance(kind, NewType)}
    assert len(kinds) > 10
    made = {
        f"{file.relative_to(ROOT)}: {call}"
        for folder in (*PRODUCT, "deploy")
        for file in (ROOT / folder).rglob("*.py")
        for call in _calls_in(ast.parse(file.read_text()))
        if call in kinds
    }
    assert not made


def _calls_in(tree: ast.AST) -> Iterator[str]:
    """Yield what is called by name, and the types of casts."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            name = getattr(node.func, "id", "")
            yield ast.unparse(node.args[0]).strip("'\"") if name == "cast" else name
