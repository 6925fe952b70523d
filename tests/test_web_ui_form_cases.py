"""Every form of the web UI uses the component that submits once, and has a case for its test."""

import re
from pathlib import Path
from typing import Final

from tests.support.form_cases import CASES, WITHOUT_CHANGES

SOURCES: Final = {
    path.name if path.parent.name == "src" else str(path): path.read_text(encoding="utf-8")
    for path in (Path(__file__).parents[1] / "ui/src").rglob("*.tsx")
}


def test_only_the_form_component_renders_a_form() -> None:
    assert [name for name, text in SOURCES.items() if re.search(r"<form\b", text)] == ["form.tsx"]


def test_each_form_has_a_case_of_its_own() -> None:
    text = "".join(text for name, text in SOURCES.items() if name != "form.tsx")
    kinds = re.findall(r'<(?:Edit)?Form\s+(?:kind="([\w-]+)")?', text)
    assert sorted(kinds) == sorted([*CASES, *WITHOUT_CHANGES]), "begin each form with its `kind`"
