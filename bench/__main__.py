"""Runs all benchmarks and prints each figure with its floor: python -m bench [--json FILE]."""

import argparse
import dataclasses
import json
import tempfile
from pathlib import Path

from rich.console import Console

from bench import (
    agents,
    append,
    backups,
    commands,
    copied_guests,
    disks,
    first_run,
    in_memory,
    large_pool,
    migrations,
    operations,
    restarts,
)
from bench.figures import Figure, table


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--json", type=Path, help="write the figures here, too")
    arguments = parser.parse_args()
    console = Console()
    figures: list[Figure] = []
    # The path of QEMU's socket may have 107 characters.
    with tempfile.TemporaryDirectory(prefix="v") as folder:
        data = Path(folder)
        for name in ("log", "simulated", "large", "disks", "copied", "commands", *"abfm"):
            (data / name).mkdir()
        console.print("append…")
        figures.append(append.run_append(data / "log"))
        console.print("replay, memory…")
        figures += [in_memory.replay(), in_memory.memory_per_vm()]
        console.print("operations on simulated hosts…")
        figures += operations.simulated(data / "simulated", append_ms=figures[0].value)
        console.print("commands…")
        figures += commands.commands(data / "commands")
        console.print("a pool of 10,000 VMs…")
        figures += large_pool.large_pool(data / "large")
        console.print("disks in and out…")
        figures += disks.disks(data / "disks")
        console.print("backups…")
        figures += backups.backups(data / "b")
        console.print("migrations…")
        figures += migrations.migrations(data / "m")
        console.print("hosts that are cut off…")
        figures += restarts.restarts(data / "r", leader_cuts=1)
        console.print("memory of hosts…")
        figures += agents.agents(data / "a")
        console.print("make run…")
        figures += first_run.first_run(data / "f")
        console.print("guests that are copied to another host…")
        figures += copied_guests.copied_guests(data / "copied")
    console.print(table(figures))
    if arguments.json:
        rows = [dataclasses.asdict(figure) | {"ratio": figure.ratio} for figure in figures]
        arguments.json.write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
