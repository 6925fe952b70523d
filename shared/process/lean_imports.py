"""Imports structlog without what it only needs for colours and greenlets: a program that logs JSON imports this first.

structlog imports these wherever they are installed, and has no setting against that. They cost each process 6 MiB.
"""

import importlib
import sys
from typing import Final

_NEEDLESS: Final = ("rich", "greenlet")

_hidden = [name for name in _NEEDLESS if name not in sys.modules]
# None makes an import fail as if the package were not installed.
sys.modules.update(dict.fromkeys(_hidden))  # type: ignore[arg-type]
try:
    importlib.import_module("structlog")
finally:
    for _name in _hidden:
        del sys.modules[_name]
