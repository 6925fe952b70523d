"""Which version of vmpool is installed."""

import sys
from pathlib import Path
from typing import Final

FIELD: Final = "Version: "


def own_version() -> str:
    """Return it, as `importlib.metadata` does, whose import takes as long as all the rest of `vmpool --version`.

    Raises:
        LookupError: vmpool is not installed.
    """
    for folder in sys.path:
        for metadata in Path(folder).glob("vmpool-*.dist-info/METADATA"):
            for line in metadata.read_text(encoding="utf-8").splitlines():
                if line.startswith(FIELD):
                    return line.removeprefix(FIELD)
    raise LookupError("vmpool is not installed: `make setup` does that in a clone")
