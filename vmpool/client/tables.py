"""Reads selected fields of all objects of several classes in one call."""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, Protocol

Records = dict[str, dict[str, Any]]
# The filter for get_all_records_where that omits snapshots, which are most of a pool's VM records.
NO_SNAPSHOTS: Final = 'field "is_a_snapshot" = "false"'
# More references would exceed the size limit of a request.
REFS_PER_CALL_MAX: Final = 5_000


class Caller(Protocol):
    """The part of `PoolClient` that is needed here. That module imports this one."""

    def call(self, method: str, /, *parameters: Any) -> Any:
        """Call an API method, and return its result."""


def read_tables(
    client: Caller, fields: Mapping[str, Iterable[str]], refs: Collection[str] | None = None
) -> dict[str, Records]:
    """Return the requested fields of all objects, by class name and then by reference.

    Args:
        fields: The field names for each class. Classes are named as in `event.from`.
        refs: Limits the result to these objects, as far as they exist.
    """
    if refs is not None and not refs:
        return {name: {} for name in fields}
    wanted = {name: [*names] for name, names in fields.items()}
    tables = client.call("event.get_tables", wanted, *([[*refs]] if refs else []))["tables"]
    return {name: _records(tables[name]) for name in fields}


def read_vms(client: Caller, fields: Iterable[str], where: str) -> Records:
    """Return some fields of the VM records that match a filter expression, or of all for ""."""
    refs = client.call("VM.get_all_where", where) if where else None
    is_selective = refs is not None and len(refs) <= REFS_PER_CALL_MAX
    found = read_tables(client, {"vm": fields}, refs if is_selective else None)["vm"]
    return found if refs is None else {ref: found[ref] for ref in refs if ref in found}


def _records(columns: dict[str, list[Any]]) -> Records:
    """Convert a table of columns, including "ref", to records by reference."""
    refs, names = columns.pop("ref"), [*columns]
    rows = zip(*columns.values(), strict=True) if names else ()
    return {ref: dict(zip(names, row, strict=True)) for ref, row in zip(refs, rows, strict=True)}
