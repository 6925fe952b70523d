"""Implements event.get_tables, which returns many objects as one list per field.

The master encodes this columnar form, and a browser parses it, several times faster than one record
per object.
"""

import functools
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any, Final

from pool_master.core.api.accounts.session import EventGetTables
from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.api.event_from import token_of
from pool_master.core.schema.marshal import column_builder
from pool_master.core.state.pool import TABLE_OF_CLASS, Pool
from shared.xenapi.errors import EventSubscriptionParseFailure

_CLASSES: Final = {name.lower(): name for name in TABLE_OF_CLASS}
Column = Callable[[Any, Iterable[Any]], list[Any]]


def tables_of(
    pool: Pool, request: EventGetTables, visible: Container[str] | None = None
) -> dict[str, Any]:
    """Return the result of event.get_tables: the tables by class, and an event.from token.

    If `visible` is given, only the objects with those references are included.

    Raises:
        EventSubscriptionParseFailure: a requested class does not exist.
    """
    return {
        "tables": {
            name: _table(pool, name, fields, request.refs, visible)
            for name, fields in request.fields.items()
        },
        "token": token_of(pool.sequence),
    }


def _table(
    pool: Pool,
    name: str,
    fields: tuple[str, ...],
    refs: tuple[str, ...],
    visible: Container[str] | None,
) -> dict[str, list[Any]]:
    """Return one class's columns by field name, plus the column `ref`.

    Empty `fields` or `refs` select all. Unknown fields and references are skipped. Unless `visible`
    is None, only the objects with those references are included.

    Raises:
        EventSubscriptionParseFailure: the class `name` does not exist.
    """
    object_class = _CLASSES.get(name.lower())
    if object_class is None:
        raise EventSubscriptionParseFailure(name)
    table = pool.tables[object_class]
    records = [table[ref] for ref in refs if ref in table] if refs else list(table.values())
    if visible is not None:
        records = [record for record in records if record.ref in visible]
    columns = _columns(object_class)
    found = {
        field: columns[field](pool, records) for field in fields or columns if field in columns
    }
    return {"ref": [record.ref for record in records], **found}


@functools.cache
def _columns(object_class: str) -> Mapping[str, Column]:
    return {field.name: column_builder(field) for field in CLASS_BY_NAME[object_class].fields}
