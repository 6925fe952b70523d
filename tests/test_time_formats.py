"""House rule: times are formatted in one module for Python and one for the web UI.

Those modules add the time zone, so every time that a user sees names its zone.
"""

import re
from typing import Final

import pytest

from tests.source_files import PRODUCT, ROOT, name_of, python_files

FORMATTERS: Final = ("shared/schedules/time_zones.py", "ui/src/time.ts")
# A pattern that ends in Z is a wire format or an identifier, and names UTC itself.
PYTHON_FORMAT: Final = re.compile(
    r"(?:%[YHI]|:%[cxXFTR])(?![-:%\w]*Z)|\b(?:ctime|asctime|localtime)\("
)
BROWSER_FORMAT: Final = re.compile(
    r"toLocale(?:Date|Time)String|toLocaleString\([^)]|DateTimeFormat|to(?:Date|Time)String|getHours"
)


def test_only_the_formatters_format_times() -> None:
    sources = [(path, PYTHON_FORMAT) for path in python_files(*PRODUCT)]
    sources += [(path, BROWSER_FORMAT) for path in sorted((ROOT / "ui/src").rglob("*.ts*"))]
    found = [
        f"{name_of(path)}:{number}"
        for path, pattern in sources
        if name_of(path) not in FORMATTERS
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if pattern.search(line)
    ]
    assert found == [], f"use the functions of {' or '.join(FORMATTERS)}"


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ('f"{now:%Y-%m-%d %H:%M}"', True),
        ('now.strftime("%H:%M")', True),
        ("time.ctime()", True),
        ('f"{now:%Y-%m-%dT%H:%M:%SZ}"', False),
    ],
)
def test_a_time_format_without_a_zone_is_found(source: str, *, is_found: bool) -> None:
    assert bool(PYTHON_FORMAT.search(source)) == is_found
