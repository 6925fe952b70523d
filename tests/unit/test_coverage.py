"""The coverage table is accurate: its tests exist, and no entry is omitted or outdated."""

from typing import Final

from pool_master.core.api.classes import CLASS_BY_NAME
from pool_master.core.api.vm_effects import EFFECTS
from tests.coverage_table import COLUMNS, FIELDS, METHODS
from tests.unit.named import missing_tests, named_tests

CELLS: Final = [
    (name, column, cell)
    for name, cells in {**FIELDS, **METHODS}.items()
    for column, cell in zip(COLUMNS, cells, strict=True)
]


def test_a_cell_names_tests_that_exist_or_says_why_there_is_none() -> None:
    for name, column, cell in CELLS:
        is_reason = cell.startswith("- ") and len(cell) > 5
        assert named_tests(cell) or is_reason, f"{name}, {column}: {cell!r}"
        assert "no test yet" not in cell, f"{name}, {column}: what can be tested is tested"
        assert missing_tests(cell) == []
        files = [test for test in named_tests(cell) if "::" not in test]
        assert files == [], "a file proves nothing"


def test_the_datamodel_has_every_field_and_each_has_its_effect() -> None:
    model = CLASS_BY_NAME["VM"]
    assert list(FIELDS) == list(EFFECTS)
    assert [name for name in FIELDS if model.field(name) is None] == []
    said = [name for name, effect in EFFECTS.items() if effect.kvm or effect.note]
    assert said == list(EFFECTS)


def test_what_is_called_missing_is() -> None:
    there = {message.name for message in CLASS_BY_NAME["VM"].methods}
    assert [
        name for name, cells in METHODS.items() if name not in there and cells[0][0] != "-"
    ] == []
    assert (len(FIELDS), len(METHODS)) == (44, 36)
