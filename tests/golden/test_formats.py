"""Renaming or moving Python code must not change a stored or transmitted format, or a public name."""

from enum import StrEnum, auto
from typing import Any, get_type_hints

import msgspec
import pytest
from msgspec import Struct, defstruct, field

from pool_master.core.state.pool import TABLE_OF_CLASS, TABLE_TYPES
from pool_master.core.state.protection.backup import BackupSchedule
from pool_master.shell.leader.channels import Mail
from tests.golden.names import current_names, recorded_names
from tests.golden.shapes import Comparison, compare_shapes, recorded_shapes, wire_types
from tests.golden.sources import calls_of, product_subclasses, resolve


def test_no_stored_or_transmitted_type_changes_incompatibly() -> None:
    broken, additions = compare_shapes(recorded_shapes(), wire_types())
    assert not broken, "\n".join(["keep the old names with tag= or field(name=):", *broken])
    assert list(additions) == [], "run: python -m tests.golden.write"


def test_no_public_name_disappears() -> None:
    current = current_names()
    missing = [
        f"{category}: {name}"
        for category, names in recorded_names().items()
        for name in names
        if name not in current[category]
    ]
    assert not missing, "\n".join(["these names must keep working:", *missing])


def test_attributes_that_are_accessed_by_their_wire_name_keep_that_name() -> None:
    """`field(name=)` does not protect these attributes, because the code finds them by name."""
    # Events such as FieldSet name the attributes of XenAPI objects; users name those of settings.
    records = [TABLE_TYPES[table] for table in TABLE_OF_CLASS.values()]
    configs = [hints["config"] for x in records if "config" in (hints := get_type_hints(x))]
    by_name = {*records, *configs, BackupSchedule, Mail}
    # These functions silently skip an attribute that has different names in source and target.
    targets: list[Any] = [
        resolve(x, call.args[0]) for x, call in calls_of("struct_from", "matching_fields")
    ]
    assert any(targets)
    copied = {name for kind in targets if kind for name in kind.__struct_encode_fields__}
    renamed = [
        f"{kind.__name__}.{attribute} must be called {name}"
        for kind in product_subclasses(Struct)
        for attribute, name in zip(
            kind.__struct_fields__, kind.__struct_encode_fields__, strict=True
        )
        if attribute != name and (kind in by_name or name in copied)
    ]
    assert renamed == []


class Export(Struct, tag=True):
    disk: str
    port: int = 0


def compare_with_export(kind: type) -> Comparison:
    return compare_shapes(compare_shapes({}, [Export]).additions, [kind])


def test_a_rename_that_keeps_the_wire_names_changes_nothing() -> None:
    class NbdExport(Struct, tag="Export"):
        vdi: str = field(name="disk")
        port: int = 0

    assert compare_with_export(NbdExport) == ([], {})


def test_a_new_field_with_a_default_is_an_addition() -> None:
    extended = defstruct("Export", [("tls", bool, False)], bases=(Export,))
    broken, additions = compare_with_export(extended)
    assert (broken, list(additions)) == ([], ["Export"])


@pytest.mark.parametrize(
    ("name", "fields", "problem"),
    [
        ("NbdExport", [("disk", str), ("port", int, 0)], "tag changed"),
        ("Export", [("disk", str), ("tcp_port", int, 0)], "'port' is missing"),
        ("Export", [("disk", str), ("port", int, 1)], "default of 'port' changed"),
        ("Export", [("disk", bytes), ("port", int, 0)], "default of 'disk' changed"),
        ("Export", [("port", int, 0), ("disk", str)], "order of the fields"),
        ("Export", [("disk", str), ("port", int, 0), ("sr", str)], "'sr' has no default"),
    ],
)
def test_an_incompatible_change_is_reported_with_its_class(
    name: str, fields: list[Any], problem: str
) -> None:
    changed = msgspec.defstruct(name, fields, tag=True, kw_only=True)
    (message,) = compare_with_export(changed).broken
    assert f".{name} " in message
    assert problem in message


def test_renaming_an_enum_member_with_an_automatic_value_is_reported() -> None:
    class Before(StrEnum):
        GIVEN_UP = auto()

    class After(StrEnum):
        DEAD = auto()

    assert compare_shapes(compare_shapes({}, [Before]).additions, [After]).broken
