"""A mutant, and the reviewed list of mutants that are harmless."""

import hashlib
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.source_files import ROOT

HARMLESS_FILE: Final = Path(__file__).with_name("harmless.toml")


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """A bug that replaces the text `old`, at the character `offset` of `file`, with `new`.

    Attributes:
        place: the function that a generated mutant changes, or the rule that a planted one breaks.
            `old` occurs only once in that function.
        operator: the kind of change.
        lines: the first and last line of the changed statement.
    """

    file: str
    place: str
    operator: str
    offset: int
    old: str
    new: str
    lines: tuple[int, int]

    @property
    def key(self) -> str:
        return key_of(self.file, self.place, self.old, self.new)

    def mutated_text(self, root: Path = ROOT) -> str:
        text = (root / self.file).read_text(encoding="utf-8")
        assert text.startswith(self.old, self.offset), f"{self.file} has changed during the run"
        return text[: self.offset] + self.new + text[self.offset + len(self.old) :]


@dataclass(frozen=True, slots=True, kw_only=True)
class Harmless:
    """An entry of harmless.toml. `old` and `new` are whole lines, as the report shows them."""

    file: str
    function: str
    old: str
    new: str
    reason: str

    @property
    def key(self) -> str:
        return key_of(self.file, self.function, self.old, self.new)


def read_harmless() -> list[Harmless]:
    tables = tomllib.loads(HARMLESS_FILE.read_text(encoding="utf-8"))
    return [Harmless(file=file, **entry) for file, entries in tables.items() for entry in entries]


def key_of(file: str, place: str, old: str, new: str) -> str:
    """Return a mutant's identifier, which depends on neither line numbers nor indentation."""
    return digest(file, place, one_line(old), one_line(new))[:8]


def one_line(code: str) -> str:
    return " ".join(code.split())


def digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()
