"""Counts the calls of a function, to measure work without a clock."""

from types import ModuleType
from typing import Any

import pytest


def count_calls(patch: pytest.MonkeyPatch, module: ModuleType | type, name: str) -> list[object]:
    calls, original = list[object](), getattr(module, name)

    def counted(*arguments: Any, **keywords: Any) -> Any:
        calls.append(None)
        return original(*arguments, **keywords)

    patch.setattr(module, name, counted)
    return calls
