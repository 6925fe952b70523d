"""Checks that tests named in tables exist, as `unit/shared/tls/test_x.py::test_y` or a file."""

import re
from pathlib import Path
from typing import Final

TESTS: Final = Path(__file__).parents[1]
NAMED: Final = re.compile(r"(?:[a-z0-9_]+/)+[a-z0-9_]+\.py(?:::\w+)?")


def named_tests(text: str) -> list[str]:
    """Return the tests that a text names."""
    return NAMED.findall(text)


def missing_tests(text: str) -> list[str]:
    """Return those of them that do not exist."""
    return [name for name in named_tests(text) if not _is_there(name)]


def _is_there(name: str) -> bool:
    path, _, function = name.partition("::")
    file = TESTS / path
    if not file.exists():
        return False
    return not function or f"def {function}(" in file.read_text(encoding="utf-8")
