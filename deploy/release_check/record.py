"""The results of a suite. Those of the release check are committed, so a new clone can resume.

The file's first line has the seed and what was tested. Each further line is the entry of one test
file in one step, or of a step that runs a command.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from shared.process.files import write_atomically

# The `file` of the only entry of a step that runs a command.
COMMAND: Final = "command"


@dataclass(kw_only=True)
class Entry:
    """The result of one test file in one step. A pending entry has no date.

    Attributes:
        digest: identifies the test file's content during the run.
        seconds: the duration of the last run, which a pending entry retains as an estimate. A
            failure never lowers it. For a file that has yet to run, it may be written by hand.
        skipped: the number of skipped tests, by reason.
        failed: the IDs of the failed tests, or the reason why the file did not finish.
    """

    step: str
    file: str
    digest: str = ""
    date: str = ""
    seconds: int = 0
    passed: int = 0
    skipped: dict[str, int] = field(default_factory=dict)
    failed: list[str] = field(default_factory=list)

    @property
    def is_pending(self) -> bool:
        """Whether the file has yet to run."""
        return not self.date


@dataclass
class Record:
    """The results of one run, which may have been resumed.

    Attributes:
        seed: the seed of the random steps, or 0 until a run.
        entries: all entries, by step and file.
        product, commit: what the release check has tested (candidate.py).
    """

    seed: int = 0
    entries: dict[tuple[str, str], Entry] = field(default_factory=dict)
    product: str = ""
    commit: str = ""

    @classmethod
    def read(cls, file: Path) -> Record:
        """Return the record in a file, or an empty one if the file does not exist."""
        if not file.exists():
            return cls()
        header, *lines = map(json.loads, file.read_text(encoding="utf-8").splitlines())
        return cls(**header, entries={(x["step"], x["file"]): Entry(**x) for x in lines})

    def write(self, file: Path) -> None:
        """Replace the file atomically. Fields with their default value are omitted."""
        lines = [{"seed": self.seed, "product": self.product, "commit": self.commit}]
        for _, entry in sorted(self.entries.items()):
            lines.append({name: value for name, value in asdict(entry).items() if value})
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(file, "".join(f"{json.dumps(x)}\n" for x in lines).encode())

    def of_step(self, step: str) -> list[Entry]:
        """Return the entries of a step, sorted by file."""
        return [entry for key, entry in sorted(self.entries.items()) if key[0] == step]

    def add(self, entry: Entry) -> None:
        """Add an entry, or replace the one with its step and file."""
        self.entries[entry.step, entry.file] = entry

    def discard(self, entry: Entry) -> None:
        """Make an entry pending again."""
        self.add(Entry(step=entry.step, file=entry.file, seconds=entry.seconds))

    def discard_all(self) -> None:
        """Make all entries pending again, so that the next run begins with a new seed."""
        self.seed, self.product, self.commit = 0, "", ""
        for entry in [*self.entries.values()]:
            self.discard(entry)

    def set_files(self, step: str, files: Iterable[str]) -> None:
        """Add pending entries for a step's new files, and remove those of its former files."""
        old = {entry.file: self.entries.pop((step, entry.file)) for entry in self.of_step(step)}
        for file in files:
            self.add(old.get(file) or Entry(step=step, file=file))


def status_of(entries: list[Entry]) -> str:
    """Return the result of a step with these entries. A step that passed no test was skipped."""
    pending = sum(entry.is_pending for entry in entries)
    progress = f"{len(entries) - pending} of {len(entries)} files"
    if any(entry.failed for entry in entries):
        return f"failed after {progress}" if pending else "failed"
    if pending == len(entries):
        return "not run"
    if pending:
        return f"unfinished: {progress}"
    return "passed" if any(entry.passed for entry in entries) else "skipped"
