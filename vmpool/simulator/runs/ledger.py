"""Records the finished seeds of a long campaign, so that it can be resumed.

The file has one line of JSON per seed. Incomplete lines are ignored. Lines for other configurations
count only towards the situations that the campaign has reached.
"""

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from shared.process.text_files import read_small_file
from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.runs.simulation import Outcome
from vmpool.simulator.world.config import SimulationConfig

LEDGER_BYTES_MAX: Final = 256 << 20


class Ledger:
    """The finished seeds for one configuration. If `path` is None, nothing is stored.

    Attributes:
        situations: The situations of all seeds that the file contained when it was opened.

    Raises:
        OSError: the file cannot be created or read.
    """

    def __init__(self, path: Path | None, config: SimulationConfig) -> None:
        self._path = path
        self._config = config.command(0)
        self._done: dict[int, dict[str, Any]] = {}
        self.situations: Counter[Situation] = Counter()
        if path is not None:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            for line in read_small_file(path, LEDGER_BYTES_MAX).splitlines():
                self._read(line)

    def _read(self, line: bytes) -> None:
        try:
            record = json.loads(line)
        except ValueError:
            return
        counts = record.get("situations", {})
        self.situations.update({x: counts.get(x.name.lower(), 0) for x in Situation})
        if record.get("setting") == self._config:
            self._done[record["seed"]] = record

    def remaining(self, seeds: range) -> list[int]:
        """Return the seeds that were not finished in an earlier run."""
        return [seed for seed in seeds if seed not in self._done]

    def failed_records(self, seeds: Sequence[int]) -> list[dict[str, Any]]:
        """Return the stored records of the given seeds that failed in an earlier run."""
        return [
            self._done[seed]
            for seed in seeds
            if seed in self._done and self._done[seed]["violations"]
        ]

    def append(self, outcome: Outcome) -> None:
        """Append the result of a finished seed to the file, if there is one.

        The results of `remaining` and `failed_records` do not change.
        """
        if self._path is None:
            return
        record = {
            "setting": self._config,
            "seed": outcome.seed,
            "violations": list(outcome.violations),
            "replay": outcome.replay,
            "situations": {x.name.lower(): count for x, count in outcome.situations.items()},
        }
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(record) + "\n")
