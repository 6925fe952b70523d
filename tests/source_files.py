"""Lists the repository's files, for tests that check the source code and the documents."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parent.parent
PACKAGES: Final = ("pool_master", "host_agent", "vmpool", "shared", "deploy", "bench", "tests")
TEXT_SUFFIXES: Final = (".py", ".md", ".toml", ".yml", ".yaml", ".sh", ".conf", ".service", ".json")


def python_files(*directories: str) -> Iterator[Path]:
    for directory in directories:
        yield from sorted((ROOT / directory).rglob("*.py"))


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def text_files() -> Iterator[Path]:
    for directory in (*PACKAGES, "docs", "examples", ".github"):
        for path in sorted((ROOT / directory).rglob("*")):
            if path.suffix in TEXT_SUFFIXES and "__pycache__" not in path.parts:
                yield path
    yield from sorted(path for path in ROOT.iterdir() if path.suffix in TEXT_SUFFIXES)


# The packages that run in production: all but the simulator.
PRODUCT: Final = (
    *("pool_master", "host_agent", "shared"),
    *(
        name_of(path.parent)
        for path in sorted(ROOT.glob("vmpool/*/__init__.py"))
        if path.parent.name != "simulator"
    ),
)
