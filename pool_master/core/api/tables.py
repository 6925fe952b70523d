"""Implements event.get_tables, which returns many objects as one list per field.

The master encodes this columnar form, and a browser parses it, several times faster than one record
per object.
"""

import functools
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping
from typing import Any, Final

from pool_master.core.api.accounts.session import EventGetTables
from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.api.event_from import token_fingerprint, token_of
from pool_master.core.schema.marshal import column_builder
from pool_master.core.schema.streaming import (
    RECORDS_PER_PART,
    VALUES_PER_PART,
    Member,
    Part,
    Streamed,
    batches,
    collect,
    finish,
    in_parts,
    list_part,
    map_part,
    map_with,
    record_cost,
)
from pool_master.core.state.pool import TABLE_OF_CLASS, Pool
from pool_master.core.state.table import Records
from shared.xenapi.errors import EventSubscriptionParseFailure

_CLASSES: Final = {name.lower(): name for name in TABLE_OF_CLASS}
Column = Callable[[Any, Iterable[Any]], list[Any]]
# Returns a wire value without hidden objects, which may be streamed.
Redact = Callable[[Any], Any]
# A stored value is quick to read, but may have 256 KiB.
_STORED_ROWS_PER_PART: Final = 200


def tables_of(
    pool: Pool,
    request: EventGetTables,
    visible: Container[str] | None = None,
    *,
    redact: Redact | None = None,
    fingerprint: int = 0,
) -> Any:
    """Return the result of event.get_tables: the tables by class, and an event.from token.

    A large result is streamed. For a user with scoped roles, `visible` has the references of the
    objects to include, `redact` is applied to every value, and `fingerprint` is for the token.

    Raises:
        EventSubscriptionParseFailure: a requested class does not exist.
    """
    cost = 0
    for name in request.fields:
        if name.lower() not in _CLASSES:
            raise EventSubscriptionParseFailure(name)
        object_class = _CLASSES[name.lower()]
        cost += 1 + len(request.refs or pool.tables[object_class]) * record_cost(object_class)

    def table(name: str, fields: tuple[str, ...]) -> Iterator[Part]:
        object_class = _CLASSES[name.lower()]
        records = yield from _select(pool.tables[object_class], request.refs, visible)
        yield from _column_parts(pool, object_class, records, fields=fields, redact=redact)

    parts = (Member(name, Streamed(True, table(name, x))) for name, x in request.fields.items())
    tables = Streamed(True, parts)
    is_small = cost <= RECORDS_PER_PART and redact is None
    token = token_of(pool.sequence, fingerprint or token_fingerprint(pool))
    return map_with({"tables": finish(collect(tables)) if is_small else tables, "token": token})


def known_fields(fields: Mapping[str, tuple[str, ...]]) -> dict[str, tuple[str, ...]]:
    """Return the `fields` of event.from without unknown or repeated names.

    A client's list may be huge, and is read for each record and cached with it. A class with an
    empty list is omitted, because that selects all fields.
    """
    return {
        name: tuple(x for x in dict.fromkeys(names) if x in _field_names(_CLASSES[name]))
        for name, names in fields.items()
        if names and name in _CLASSES
    }


@functools.cache
def _field_names(object_class: str) -> frozenset[str]:
    return frozenset(field.name for field in CLASS_BY_NAME[object_class].fields)


def _select(
    table: Records[str, Any], refs: tuple[str, ...], visible: Container[str] | None
) -> Generator[Part, None, list[Any]]:
    """Return the visible records with these references, or all if `refs` is empty.

    Unknown and repeated references are skipped. Only empty parts are yielded.
    """
    records: list[Any] = []
    for batch in batches(dict.fromkeys(refs) or table, VALUES_PER_PART):
        records += filter(None, [table.get(x) for x in batch if visible is None or x in visible])
        yield {}
    return records


def _column_parts(
    pool: Pool,
    object_class: str,
    records: list[Any],
    *,
    fields: tuple[str, ...],
    redact: Redact | None,
) -> Iterator[Part]:
    """Yield the column `ref` and those of `fields`, or of all fields. Unknown ones are skipped."""
    columns = _columns(object_class)
    for name in dict.fromkeys(("ref", *(fields or columns))):
        if name in columns:
            build, size = columns[name]
            values = in_parts(records, size, functools.partial(build, pool))
            if redact is not None:
                parts = values.parts if isinstance(values, Streamed) else [values]
                values = Streamed(False, _redact_column(parts, redact))
            yield map_part(name, values)


def _redact_column(parts: Iterable[Any], redact: Redact) -> Iterator[Part]:
    """Redact each value separately, because a column must keep its length."""
    return (list_part(redact(value)) for part in parts for value in part)


@functools.cache
def _columns(object_class: str) -> Mapping[str, tuple[Column, int]]:
    """Return the builder of each column, and the number of rows in one of its parts."""
    derived_size = RECORDS_PER_PART // record_cost(object_class)
    columns = {
        field.name: (column_builder(field), derived_size if field.derive else _STORED_ROWS_PER_PART)
        for field in CLASS_BY_NAME[object_class].fields
    }
    return {"ref": (lambda _pool, records: [x.ref for x in records], VALUES_PER_PART), **columns}
