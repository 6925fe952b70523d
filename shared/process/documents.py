"""Parses users' TOML and JSON, and limits their depth, so that later code can recurse safely."""

import json
import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from shared.process.text_files import read_text_file

TOML_BYTES_MAX: Final = 2 << 20
DEPTH_MAX: Final = 32
_TOO_DEEP: Final = f"it is nested more than {DEPTH_MAX} levels deep"
# tomllib needs quadratic time and memory for the parts of a dotted key.
_LONG_KEY: Final = re.compile(
    rf"""(?:^|[{{,])[ \t\[]*+(?:(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+)"""
    rf"{{{DEPTH_MAX}}}",
    re.MULTILINE,
)


def read_toml_file(path: Path) -> dict[str, Any]:
    """Return the tables of a TOML file.

    Raises:
        OSError: The file cannot be read, is too large, or is not UTF-8 text.
        ValueError: The text is not TOML, or is nested too deeply.
    """
    return parse_toml(read_text_file(path, TOML_BYTES_MAX))


def parse_toml(text: str) -> dict[str, Any]:
    """Return the tables of a TOML text. Raise ValueError if it is invalid or nested too deeply."""
    if _LONG_KEY.search(text):
        raise ValueError(_TOO_DEEP)
    return dict(_parse(tomllib.loads, text))


def parse_json(text: str) -> Any:
    """Return the value of a JSON text. Raise ValueError if it is invalid or nested too deeply."""
    return _parse(json.loads, text)


def _parse(loads: Callable[[str], Any], text: str) -> Any:
    try:
        document = loads(text)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    level = [document]
    for _ in range(DEPTH_MAX + 1):
        containers = (x for x in level if isinstance(x, dict | list))
        level = [x for each in containers for x in (each.values() if type(each) is dict else each)]
    if level:
        raise ValueError(_TOO_DEEP)
    return document
