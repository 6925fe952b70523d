"""Queries vmpool's apt repository for versions, packages and changelogs.

apt reads the repository with private package lists, one for each combination of release and CPU
architecture in the pool, regardless of this machine's own.
"""

import gzip
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from pool_master.core.hosts.update_order import Machine, oldest_version
from shared.limits.names import SystemName, is_system_name
from shared.network.http_proxy import HttpProxy
from shared.protocol.package_versions import from_debian_version, is_prerelease, version_key
from vmpool.client.errors import OperationError

SOURCES: Final = Path("/etc/apt/sources.list.d/vmpool.sources")
CHANGELOG: Final = "./usr/share/doc/vmpool/changelog.gz"
APT_TIMEOUT_S: Final = 900.0
# Explanations of apt's errors, by a fragment of its output. The cause may be a mistake by the
# publisher or a man-in-the-middle attack.
APT_ERRORS: Final = {
    "NO_PUBKEY": "its index is signed by a key that this machine does not know",
    "BADSIG": "its index was changed after it had been signed",
    # The same errors from sqv, which apt uses since Debian 13.
    "Missing key": "its index is signed by a key that this machine does not know",
    "has been manipulated": "its index was changed after it had been signed",
    "Not live until": "its index is from the future: check the clock of this machine",
    "is expired": "its index is out of date: an old index is being served, or the publisher has not renewed it",
    "not valid yet": "its index is from the future: check the clock of this machine",
    "Hash Sum mismatch": "it serves a file that was changed after the index had been signed",
    "unexpected size": "it serves a file that was changed after the index had been signed",
}
_SUITES: Final = re.compile(r"^Suites:.*$", re.MULTILINE | re.IGNORECASE)
_SERVER: Final = re.compile(r"https?://(?:[^/\s]*@)?(\[[\w:.]+\]|[\w.-]+)")
_VERSION: Final = re.compile(r"^Version: (\S+)", re.MULTILINE)
_HEADING: Final = re.compile(r"^## \[?([0-9][\w.]*|Unreleased)", re.MULTILINE)
_LINK: Final = re.compile(r"\[([^\]]+)\]\([^)]+\)")


class Repository:
    """An apt repository, defined by the file `sources`. Downloads go into `directory`."""

    def __init__(self, sources: Path, directory: Path, proxy: HttpProxy | None) -> None:
        self._proxy_variables = apt_variables(proxy, [sources])
        self._sources = sources
        self._directory = directory

    def version(self, system: SystemName) -> str:
        """Fetch the index, and return the newest version for a system such as debian13_amd64.

        The version has the form that services report, not that of the package.

        Raises:
            OperationError: apt fails, or the repository has no package for the system.
        """
        self._apt(system, "apt-get", "update", "--error-on=any")
        shown = self._apt(system, "apt-cache", "show", "--no-all-versions", "vmpool")
        if found := _VERSION.search(shown):
            return from_debian_version(found[1])
        raise OperationError(f"the repository has no package for {system.replace('_', ' on ')}")

    def package(self, system: SystemName) -> Path:
        """Download the newest package for a system, and return its path. Call `version` first."""
        self._apt(system, "apt-get", "download", "vmpool")
        (package,) = (self._directory / system).glob("*.deb")
        return package

    def _apt(self, system: SystemName, *command: str) -> str:
        """Run an apt command with the package lists of one system, and return its output.

        The system's private apt directory is created on first use.

        Raises:
            OperationError: the command fails or exceeds APT_TIMEOUT_S.
        """
        release, architecture = system.split("_")
        directory = self._directory / system
        if not directory.exists():
            (directory / "lists/partial").mkdir(parents=True)
            (directory / "status").touch()
            sources = _SUITES.sub(f"Suites: {release}", self._sources.read_text())
            (directory / "vmpool.sources").write_text(sources)
        settings = {
            "APT::Architecture": architecture,
            # Only root may write to the directory.
            "APT::Sandbox::User": "root",
            # Otherwise an attacker could serve an old index, and keep the pool on a vulnerable
            # version.
            **dict.fromkeys(("Acquire::Check-Date", "Acquire::Check-Valid-Until"), "true"),
            "Dir::Cache": directory,
            "Dir::Etc::SourceList": directory / "vmpool.sources",
            "Dir::Etc::SourceParts": "/dev/null",
            "Dir::State": directory,
            "Dir::State::status": directory / "status",
        }
        options = [f"--option={name}={value}" for name, value in settings.items()]
        argv = [*command[:1], *options, *command[1:]]
        try:
            done = subprocess.run(
                argv,
                cwd=directory,
                # On Debian 12, LANGUAGE selects a translation even in the locale C.UTF-8.
                env={**os.environ, **self._proxy_variables, "LC_ALL": "C.UTF-8", "LANGUAGE": "C"},
                capture_output=True,
                text=True,
                check=True,
                timeout=APT_TIMEOUT_S,
            )
        except subprocess.SubprocessError as error:
            output = (
                error.stderr if isinstance(error, subprocess.CalledProcessError) else str(error)
            )
            raise OperationError(f"{self._sources}: {_explain_apt_error(output)}") from None
        return done.stdout


@contextmanager
def open_repository(
    sources: Path = SOURCES, *, proxy: HttpProxy | None = None
) -> Iterator[Repository]:
    """Yield the repository that an apt sources file defines, with a temporary directory.

    Raises:
        OperationError: the sources file does not exist.
    """
    if not sources.exists():
        raise OperationError(
            f"this machine has no {sources}: specify the package files, or add a repository"
        )
    with tempfile.TemporaryDirectory(prefix="vmpool-") as directory:
        yield Repository(sources, Path(directory), proxy)


def apt_variables(proxy: HttpProxy | None, sources: Sequence[Path]) -> dict[str, str]:
    """Return the environment variables with which apt uses a proxy for these sources files.

    apt does not understand networks as exceptions, so the servers in them are listed too.
    """
    if proxy is None:
        return {}
    servers: list[str] = []
    for file in sources:
        with suppress(OSError):
            servers += (x.strip("[]") for x in _SERVER.findall(file.read_text(errors="replace")))
    direct = (each for each in servers if not proxy.applies_to(each))
    return replace(proxy, exceptions=(*proxy.exceptions, *direct)).variables


def _explain_apt_error(output: str) -> str:
    """Return an explanation of apt's error output, followed by the output itself."""
    why = next((why for sign, why in APT_ERRORS.items() if sign in output), "apt failed")
    return f"this repository cannot be used, because {why}. apt reports: {' '.join(output.split())}"


def systems_of(machines: Sequence[Machine]) -> list[SystemName]:
    """Return the distinct systems (release and architecture) that need packages.

    Machines with an invalid system name are skipped.
    """
    return sorted({each.system for each in machines if is_system_name(each.system)})


def newer_version(repository: Repository, machines: Sequence[Machine]) -> str:
    """Return the repository's newest version if some machine has an older one, else "".

    Raises:
        OperationError: the newest version is older than that of every machine, or apt fails.
    """
    versions = [repository.version(system) for system in systems_of(machines)]
    newest, oldest = max(versions, key=version_key, default=""), oldest_version(machines)
    if newest and version_key(newest) < version_key(oldest):
        raise OperationError(
            f"the repository has only {newest}, which is older than {oldest}, and the pool does "
            "not downgrade from a repository"
        )
    return newest if version_key(newest) > version_key(oldest) else ""


def read_changelog(package: Path, since: str) -> str:
    """Return a .deb's changelog entries for all versions after `since`; "" if there are none.

    The section "Unreleased" describes the package's own version if that is a prerelease, and is
    otherwise omitted. Markdown links are replaced by their text.
    """
    packed = subprocess.Popen(["dpkg-deb", "--fsys-tarfile", str(package)], stdout=subprocess.PIPE)
    with packed:
        argv = ["tar", "--extract", "--to-stdout", "--occurrence=1", CHANGELOG]
        found = subprocess.run(argv, stdin=packed.stdout, capture_output=True, check=False).stdout
    text = gzip.decompress(found).decode() if found else ""
    argv = ["dpkg-deb", "--field", str(package), "Version"]
    field = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
    version = from_debian_version(field.strip())
    unreleased = version if is_prerelease(version) else since
    headings = [
        each
        for each in _HEADING.finditer(text)
        if version_key(unreleased if each[1] == "Unreleased" else each[1]) > version_key(since)
    ]
    if not headings:
        return ""
    after = next((x for x in _HEADING.finditer(text) if x.start() > headings[-1].start()), None)
    return _LINK.sub(r"\1", text[headings[0].start() : after.start() if after else None]).strip()
