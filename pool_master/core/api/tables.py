"""event.get_tables: many objects at once, a list for each field.

The master writes them, and a browser reads them, several times as fast as one record for each.
"""

import functools
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any, Final

from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.api.event_from import token_of
from pool_master.core.api.session import EventGetTables
from pool_master.core.schema.marshal import column_builder
from pool_master.core.state.pool import TABLE_OF_CLASS, Pool
from shared.xenapi.errors import EventSubscriptionParseFailure

_CLASSES: Final = {name.lower(): name for name in TABLE_OF_CLASS}
Column = Callable[[Any, Iterable[Any]], list[Any]]


def tables_of(
    pool: Pool, request: EventGetTables, seen: Container[str] | None = None
) -> dict[str, Any]:
    """Return the tables by the names of their classes, and the token of this state; with `seen`, only of these objects.

    Raises:
        EventSubscriptionParseFailure: there is no such class.
    """
    return {
        "tables": {
            name: _table(pool, name, fields, request.refs, seen)
            for name, fields in request.fields.items()
        },
        "token": token_of(pool.sequence),
    }


def _table(
    pool: Pool,
    name: str,
    fields: tuple[str, ...],
    refs: tuple[str, ...],
    seen: Container[str] | None,
) -> dict[str, list[Any]]:
    object_class = _CLASSES.get(name.lower())
    if object_class is None:
        raise EventSubscriptionParseFailure(name)
    table = pool.tables[object_class]
    records = [table[ref] for ref in refs if ref in table] if refs else list(table.values())
    if seen is not None:
        records = [record for record in records if record.ref in seen]
    columns = _columns(object_class)
    found = {
        field: columns[field](pool, records) for field in fields or columns if field in columns
    }
    return {"ref": [record.ref for record in records], **found}


@functools.cache
def _columns(object_class: str) -> Mapping[str, Column]:
    return {field.name: column_builder(field) for field in CLASS_BY_NAME[object_class].fields}
