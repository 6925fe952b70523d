"""Stores the real bytes of simulated disks, for imports and exports, in sparse files.

A disk shares its file with its copies until it is written.
"""

from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import Final

# A disk's content string refers to a file if it has this prefix.
IMAGE_PREFIX: Final = "image:"


class SimulatedImages:
    """The data files of all simulated disks, in one directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def ensure_directory(self) -> Path:
        """Create the directory if necessary, and return it."""
        self._directory.mkdir(parents=True, exist_ok=True)
        return self._directory

    def create(self, owner: str, size: int) -> tuple[str, Path]:
        """Create a sparse file of `size` bytes for the disk named `owner`.

        Returns the content string that refers to the file, and the file's path.
        """
        self._directory.mkdir(parents=True, exist_ok=True)
        number = 0
        while (path := self._directory / f"{owner}.{number}").exists():
            number += 1
        with path.open("wb") as file:
            file.truncate(size)
        return IMAGE_PREFIX + path.name, path

    def materialize(self, content: str, size: int) -> Path:
        """Return a file, resized to `size` bytes, from which a disk's content can be read.

        `content` is the disk's content string (`SimulatedDisk.content`). If it does not refer to a
        file, the string itself is written to one. An existing file is resized in place, although
        other disks may share it.
        """
        if content.startswith(IMAGE_PREFIX):
            path = self._directory / content.removeprefix(IMAGE_PREFIX)
        else:
            path = self._directory / f"text-{sha256(content.encode()).hexdigest()}-{size}"
            self._directory.mkdir(parents=True, exist_ok=True)
            path.write_text(content)
        with path.open("r+b") as file:
            file.truncate(size)
        return path

    def drop(self, content: str, still_used: Iterable[str]) -> None:
        """Delete the file that `content` refers to, unless that content is in `still_used`."""
        if content.startswith(IMAGE_PREFIX) and content not in still_used:
            (self._directory / content.removeprefix(IMAGE_PREFIX)).unlink(missing_ok=True)
