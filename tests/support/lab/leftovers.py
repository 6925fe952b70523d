"""Finds the processes, mounts and other resources that a lab has left behind."""

import re
import subprocess
from pathlib import Path

from deploy.lab.network import LabNetwork


def remains(data: Path, *names: str) -> list[str]:
    """Whatever of the named labs in the data folder is still on this machine."""
    links = subprocess.run(["ip", "-o", "link"], check=True, capture_output=True, text=True).stdout
    netns = subprocess.run(["ip", "netns"], check=True, capture_output=True, text=True).stdout
    rules = subprocess.run(["ip", "rule"], check=True, capture_output=True, text=True).stdout
    found = [
        line
        for name in names
        for line in (*links.splitlines(), *netns.splitlines(), *rules.splitlines())
        if re.search(rf"{LabNetwork(name).bridge}(?!\d)", line)
        or f"{name}-host" in line
        or str(LabNetwork(name).subnet) in line
    ]
    mounts = Path("/proc/mounts").read_text().splitlines()
    found += [line for line in mounts if as_mounted(data) in line]
    return found + processes_of(data)


def as_mounted(folder: Path) -> str:
    """Return how Linux writes a folder in its lists of mounts."""
    return str(folder).replace(" ", r"\040")


def processes_of(data: Path) -> list[str]:
    """Processes that see the data folder mounted anywhere, or name it in their command line."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            command = (process / "cmdline").read_text(errors="replace")
            mounts = (process / "mountinfo").read_text()
        except OSError:
            continue  # Unreachable, or a zombie on its way out.
        if str(data) in command or as_mounted(data) in mounts:
            found.append(f"{process.name} {command}")
    return found
