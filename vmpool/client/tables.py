"""Reads selected fields of all objects of several classes in one call."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from vmpool.client.pool_client import PoolClient

Records = dict[str, dict[str, Any]]
# The filter for get_all_records_where that omits snapshots, which are most of a pool's VM records.
NO_SNAPSHOTS: Final = 'field "is_a_snapshot" = "false"'


def read_tables(client: PoolClient, fields: Mapping[str, Iterable[str]]) -> dict[str, Records]:
    """Return the requested fields of all objects, by class name and then by reference.

    Args:
        fields: The field names for each class. Classes are named as in `event.from`.
    """
    wanted = {name: [*names] for name, names in fields.items()}
    tables = client.call("event.get_tables", wanted)["tables"]
    return {name: _records(tables[name]) for name in fields}


def _records(columns: dict[str, list[Any]]) -> Records:
    """Convert a table of columns, including "ref", to records by reference."""
    refs, names = columns.pop("ref"), [*columns]
    rows = zip(*columns.values(), strict=True) if names else ()
    return {ref: dict(zip(names, row, strict=True)) for ref, row in zip(refs, rows, strict=True)}
