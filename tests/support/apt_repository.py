"""An unsigned apt repository in a directory, with small packages that tests define."""

import hashlib
import subprocess
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from email.utils import formatdate
from pathlib import Path
from types import MappingProxyType
from typing import Final

MAIN: Final = "test"
SECURITY: Final = "test-security"
NO_FILES: Final[Mapping[str, str]] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class AptRepository:
    """The suites MAIN and SECURITY. `release` is the version of Debian that they claim to be for."""

    directory: Path
    release: str = ""

    def sources(self, location: str = "") -> str:
        """Return a sources.list for a machine on which the directory has the path `location`."""
        for suite in (MAIN, SECURITY):
            self._index(suite)
        url = f"copy:{location or self.directory}"
        return "".join(f"deb [trusted=yes] {url}/{suite} ./\n" for suite in (MAIN, SECURITY))

    def publish(
        self,
        name: str,
        version: str,
        *,
        suite: str = MAIN,
        fields: str = "",
        files: Mapping[str, str] = NO_FILES,
        postinst: str = "",
    ) -> Path:
        """Add a package, and return its file. `files` below etc/ are configuration files."""
        control = (
            f"Package: {name}\nVersion: {version}\nArchitecture: all\n"
            f"Maintainer: Test <test@example.org>\nDescription: test\n{fields}\n"
        )
        content = {**files, "DEBIAN/control": control}
        if conffiles := [f"/{path}\n" for path in files if path.startswith("etc/")]:
            content["DEBIAN/conffiles"] = "".join(conffiles)
        if postinst:
            content["DEBIAN/postinst"] = f"#!/bin/sh\nset -e\n{postinst}\n"
        with tempfile.TemporaryDirectory() as temporary:
            for path, text in content.items():
                (file := Path(temporary, "tree", path)).parent.mkdir(parents=True, exist_ok=True)
                file.write_text(text)
                file.chmod(0o755 if path == "DEBIAN/postinst" else 0o644)
            return self.publish_tree(Path(temporary, "tree"), f"{name}_{version}", suite)

    def publish_tree(self, tree: Path, name: str, suite: str = MAIN) -> Path:
        """Add the package whose unpacked form is `tree`, and return its file."""
        (package := self.directory / suite / f"{name}.deb").parent.mkdir(
            parents=True, exist_ok=True
        )
        argv = ["dpkg-deb", "--root-owner-group", "-Znone", "--build", str(tree), str(package)]
        subprocess.run(argv, check=True, capture_output=True)
        data, control = package.read_bytes(), (tree / "DEBIAN/control").read_text().strip()
        checksum = f"Size: {len(data)}\nSHA256: {hashlib.sha256(data).hexdigest()}"
        package.with_suffix(".entry").write_text(
            f"{control}\nFilename: {package.name}\n{checksum}\n"
        )
        self._index(suite)
        return package

    def _index(self, suite: str) -> None:
        (directory := self.directory / suite).mkdir(parents=True, exist_ok=True)
        index = "\n".join(x.read_text() for x in sorted(directory.glob("*.entry"))).encode()
        (directory / "Packages").write_bytes(index)
        label = f"Label: Debian\nVersion: {self.release}\n" if self.release else "Label: Test\n"
        (directory / "Release").write_text(
            f"{label}Suite: {suite}\nDate: {formatdate(0, usegmt=True)}\n"
            f"SHA256:\n {hashlib.sha256(index).hexdigest()} {len(index)} Packages\n"
        )
