"""The text of reference/operations.md, from the table of the operation matrix."""

from collections.abc import Iterable

from tests.e2e.operation_matrix.table import (
    IMPOSSIBLE,
    MISSING,
    REFUSALS,
    Cells,
    Kind,
    Operation,
    State,
    Storage,
    Value,
    all_cells,
)


def operation_parts() -> list[str]:
    """Return the paragraphs, headings and tables of the page."""
    commands = [(x.value[0], ", ".join(f"`vmpool {c}`" for c in x.value[1:])) for x in Operation]
    refusals = [(*_columns(x.cells), x.reason, _advice(x.advice)) for x in REFUSALS]
    return [
        "Each operation below works with default options for each kind of VM, in each power state "
        "and on each type of storage. This page lists all exceptions.",
        f"- **Kinds of VM:** {_names(Kind, '; ')}.\n"
        f"- **Power states:** {_names(State)}. {' '.join(IMPOSSIBLE.values())}\n"
        f"- **Storage:** {_names(Storage)}.",
        _table(("Operation", "Commands"), commands),
        "## Refusals",
        "The error message gives the advice in the last column. If you follow it, the operation "
        "succeeds.",
        _table(("Operation", "VM", "Reason", "Advice"), refusals),
        *(_missing_parts() if MISSING else ()),
        "## Tests",
        "The tests and this page come from [one table](../../tests/e2e/operation_matrix/table.py). "
        "Each test compares the content of every disk, snapshot and TPM, and then starts the VM "
        "and each of its snapshots. CI runs a sample on simulated hosts. The "
        "[slow tests](../development/releases.md#run-the-release-check) run each kind of VM, power "
        "state and operation there, with the types of storage in turn. With real QEMU on local "
        "and shared directories, they run each operation in each power state, and each kind of VM "
        "except those with USB devices.",
    ]


def _missing_parts() -> list[str]:
    every = all_cells()
    missing = sum(any(cell in x.cells for x in MISSING) for cell in every)
    return [
        "## Missing",
        f"These {missing} of the {len(every)} combinations do not work yet.",
        _table(("Operation", "VM", "Problem"), [(*_columns(x.cells), x.problem) for x in MISSING]),
    ]


def _advice(words: str) -> str:
    return f"Add `{words}`" if words.startswith("--") else f"`vmpool {words}`"


def _columns(cells: Cells) -> tuple[str, str]:
    """Return the operations of some cells, and a description of their VMs."""
    operations = [str(x.value[0]).lower() for x in cells.of(Operation)]
    parts = (_names(cells.of(dimension), " or ") for dimension in (Kind, State, Storage))
    return ", ".join(operations).capitalize() or "All", "; ".join(filter(None, parts)) or "any"


def _names(values: Iterable[Value], separator: str = ", ") -> str:
    return separator.join(x.value.lower() if isinstance(x, State) else str(x.value) for x in values)


def _table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [header, ("---",) * len(header), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
