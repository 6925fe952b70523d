"""Finds the objects that may have a name, UUID or reference in a field, without a scan.

Clients look up one VM by its name or its snapshots by `snapshot_of`, and a pool has tens of
thousands of VM and VDI records. The index of a field is built when a client first uses it.
"""

import functools
from collections.abc import Collection, Mapping
from operator import attrgetter
from typing import Any, Final

from pool_master.core.schema.datamodel import ClassModel, Field, Kind
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import TABLE_OF_CLASS, Pool

_TEXT_FIELDS: Final = ("uuid", "name_label", "obj_uuid", "VM_uuid")


def candidates(
    pool: Pool, model: ClassModel, required: Mapping[str, str]
) -> Collection[str] | None:
    """Return references that include all objects with the `required` texts, by field name.

    They are in the order of the table. The result is None if none of these fields has an index.
    """
    if model.constants is not None or model.name not in TABLE_OF_CLASS:
        return None
    fields = (x for name in required if (x := model.field(name)) and _is_indexed(x))
    found = (_index(model.name, x.path).refs(pool, (required[x.name],)) for x in fields)
    return min(found, key=len, default=None)


def _is_indexed(field: Field) -> bool:
    is_stored = bool(field.path) and field.derive is None
    return is_stored and (field.type.kind is Kind.REF or field.name in _TEXT_FIELDS)


@functools.cache
def _index(class_name: str, path: tuple[str, ...]) -> Index[Any]:
    read = attrgetter(".".join(path))
    # An index omits false keys, such as an empty name.
    return Index(TABLE_OF_CLASS[class_name], lambda record: (read(record),))
