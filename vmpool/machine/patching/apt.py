"""Finds and installs the updates that this machine's own apt configuration offers.

apt makes every choice. Each installation is simulated first, and then names the exact versions of
the simulation, so that a concurrent `apt-get update` cannot change its result.

Safety:
- No package is removed, and vmpool keeps its version: apt itself refuses both.
- Nothing is installed while the sources offer another release of the distribution.
- Changed configuration files are kept, and no program can ask a question.
"""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import asdict, replace

from shared.process.background import run_program_async
from shared.xenapi.patching import PackageUpdate
from vmpool.machine.doctor.updates import LIST_UPGRADABLE, parse_upgradable

OWN_PACKAGE: Final = "vmpool"
# Its major version is that of the distribution.
RELEASE_PACKAGE: Final = "base-files"
QUERY_TIMEOUT_S: Final = 120.0
REFRESH_TIMEOUT_S: Final = 180.0
DOWNLOAD_TIMEOUT_S: Final = 1_200.0
ERROR_LINES_MAX: Final = 4
UNATTENDED: Final = {
    "DEBIAN_FRONTEND": "noninteractive",
    "APT_LISTCHANGES_FRONTEND": "none",
    "APT_LISTBUGS_FRONTEND": "none",
    "UCF_FORCE_CONFFOLD": "1",
    # needrestart only lists services. It would otherwise restart the pool's own, or ask.
    "NEEDRESTART_MODE": "l",
    "LC_ALL": "C.UTF-8",
    "LANGUAGE": "C",
}
_OPTIONS: Final = (
    *("--quiet", "--yes", "--no-remove", "--option=APT::Get::AutomaticRemove=false"),
    # With both, dpkg keeps a changed file even if root has configured --force-confnew.
    *("--option=DPkg::Options::=--force-confdef", "--option=DPkg::Options::=--force-confold"),
    "--option=DPkg::Lock::Timeout=600",
)
# apt never follows a redirect from HTTPS to HTTP.
NO_HTTP_REDIRECTS: Final = (
    "--option=Acquire::http::AllowRedirect=false",
    "--option=Acquire::https::AllowRedirect=true",
)
# For example: Inst libc6 [2.36-9] (2.36-9+deb12u3 Debian-Security:12/stable-security [amd64])
_INSTALLED: Final = re.compile(r"^Inst (\S+) (?:\[(\S+)\] )?\((\S+) (.*?) ?\[\S+\]\)", re.MULTILINE)
_DEBIAN_RELEASE: Final = re.compile(r"\bDebian(?:-Security)?:(\d+)")
_MAJOR: Final = re.compile(r"\d*")


class PatchError(Exception):
    """The updates cannot be found or installed. The message says why, and what to do."""


@dataclass(frozen=True, slots=True)
class Apt:
    """Runs apt with `variables` in its environment, and with `options` when it may download.

    `archives` is the directory for downloads.
    """

    archives: str
    variables: Mapping[str, str] = field(default_factory=dict)
    options: Sequence[str] = ()

    async def refresh(self) -> None:
        """Download the package lists. Raises PatchError unless all sources work."""
        await self._run(
            *("apt-get", "update", "--quiet", "--error-on=any", *self.options),
            timeout_s=REFRESH_TIMEOUT_S,
            failure="a package source cannot be used",
        )

    async def pending(self) -> list[PackageUpdate]:
        """Return all updates except that of vmpool, and the new packages that they need.

        Raises:
            PatchError: apt fails, or the sources offer another release.
        """
        upgrade = await self._simulate("upgrade", "--with-new-pkgs")
        planned = {x.package.partition(":")[0] for x in _parse(upgrade)}
        listed = parse_upgradable(await self._run(*LIST_UPGRADABLE))
        kept = [
            PackageUpdate(**asdict(x), is_kept_back=True)
            for x in listed
            if x.package not in planned
        ]
        fixed = {x.package for x in listed if x.is_security}
        updates = [
            replace(x, is_security=x.is_security or x.package.partition(":")[0] in fixed)
            for x in (*_parse(upgrade), *kept)
            if x.package != OWN_PACKAGE
        ]
        await self._assert_same_release(upgrade, updates)
        return updates

    async def select(self, updates: Sequence[PackageUpdate]) -> list[str]:
        """Return the arguments of apt-get that install these updates; none if there are none.

        Raises:
            PatchError: that would remove a package, or change vmpool or the release.
        """
        wanted = [f"{x.package}={x.available}" for x in updates if x.installed]
        if not wanted:
            return []
        if own := await self._version_of(OWN_PACKAGE):
            wanted.append(f"{OWN_PACKAGE}={own}")
        # With --mark-auto, each package stays marked as manually or as automatically installed.
        arguments = ["install", "--only-upgrade", "--mark-auto", *wanted]
        simulation = await self._simulate(*arguments)
        await self._assert_same_release(simulation, _parse(simulation))
        return arguments

    async def download(self, arguments: Sequence[str]) -> None:
        """Download the packages that the result of `select` needs. Raises PatchError."""
        await self._run(
            *self.command(["--download-only", *arguments]),
            timeout_s=DOWNLOAD_TIMEOUT_S,
            failure="the updates cannot be downloaded",
        )

    def command(self, arguments: Sequence[str]) -> list[str]:
        """Return the command that installs the result of `select`. It needs UNATTENDED."""
        archives = f"--option=Dir::Cache::Archives={self.archives}"
        return ["apt-get", *_OPTIONS, *self.options, archives, *arguments]

    async def assert_configured(self) -> None:
        """Raise PatchError if dpkg has left a package half installed."""
        listing = await self._run("dpkg-query", "--show", "-f=${db:Status-Status} ${Package}\n")
        states = (line.split() for line in listing.splitlines())
        settled = {"installed", "config-files", "not-installed"}
        if broken := [name for state, name in states if state not in settled]:
            raise PatchError(
                f"dpkg has not configured {', '.join(broken)}; run `dpkg --configure -a` on that "
                "machine, and fix the error that it reports"
            )

    async def _assert_same_release(self, simulation: str, updates: Sequence[PackageUpdate]) -> None:
        current = _major(await self._version_of(RELEASE_PACKAGE))
        offered = {_major(x.available) for x in updates if x.package == RELEASE_PACKAGE}
        for *_, origins in _INSTALLED.findall(simulation):
            releases = _DEBIAN_RELEASE.findall(origins)
            offered.update(() if current in releases else releases)
        if current and (others := sorted(offered - {current})):
            raise PatchError(
                f"its package sources offer release {others[-1]} instead of {current}; in "
                "/etc/apt, name the installed release by its code name"
            )

    async def _version_of(self, package: str) -> str:
        """Return the installed version of a package, or "" if it is not installed."""
        listing = await self._run("dpkg-query", "--show", "-f=${Package} ${Version}\n")
        versions = (line.partition(" ") for line in listing.splitlines())
        return next((version for name, _, version in versions if name == package), "")

    async def _simulate(self, *arguments: str) -> str:
        failure = "apt cannot install the updates without removing a package or changing vmpool"
        return await self._run("apt-get", "--simulate", *_OPTIONS, *arguments, failure=failure)

    async def _run(
        self, *argv: str, timeout_s: float = QUERY_TIMEOUT_S, failure: str = "apt has failed"
    ) -> str:
        """Return the output of a command that does not run dpkg, and may therefore be killed."""
        environment = {**os.environ, **UNATTENDED, **self.variables}
        done = await run_program_async(argv, timeout_s=timeout_s, env=environment)
        if done.returncode:
            unmet = done.stdout.partition("unmet dependencies:")[2]
            lines = f"{unmet}{done.stderr}".strip().splitlines()[:ERROR_LINES_MAX]
            raise PatchError(f"{failure}: {' '.join(lines).rstrip('.')}")
        return done.stdout


def _parse(simulation: str) -> list[PackageUpdate]:
    return [
        PackageUpdate(
            package=name, installed=old, available=new, is_security="-security" in origins
        )
        for name, old, new, origins in _INSTALLED.findall(simulation)
    ]


def _major(version: str) -> str:
    found = _MAJOR.match(version)
    return found[0] if found else ""
