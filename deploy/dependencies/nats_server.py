"""Installs Debian's build of nats-server into a Python environment, and updates its pin.

    python -m deploy.dependencies.nats_server install PREFIX
    python -m deploy.dependencies.nats_server pin

Debian's stable releases have no supported version, so the package comes from Debian testing. apt
downloads it with a private configuration and private state: this needs no root privileges, and
changes neither the machine's sources nor its package lists. The package is unpacked, not installed.

A download is checked twice: by apt against Debian's signed index, and here against the SHA-256 hash
in nats-server.json, which is also part of the wheel. Debian testing removes superseded versions, so
the last source is Debian's snapshot of the time of the pin. Each download is cached, and a cached
copy is checked against the same hash whenever it is used.
"""

import hashlib
import os
import platform
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from email.parser import HeaderParser
from pathlib import Path
from typing import Final

import msgspec

from pool_master.shell.process.nats_server import (
    MANUAL_INSTALLATION,
    SUPPORTED_VERSIONS,
    binary_version,
    is_supported,
    parse_version,
)
from shared.process.programs import program_output, run_program

PIN_FILE: Final = Path(__file__).with_name("nats-server.json")
# Debian's architecture names, by the kernel's machine name.
ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
SUITE: Final = "testing"
DEBIAN_ARCHIVE: Final = "http://deb.debian.org/debian"
# Followed by a time, this is the archive as it was at that time.
SNAPSHOTS: Final = "http://snapshot.debian.org/archive/debian"
# From the package debian-archive-keyring. Debian signs testing with the keys of its last two
# releases.
KEYRINGS: Final = tuple(
    Path(f"/usr/share/keyrings/debian-archive-keyring.{suffix}") for suffix in ("pgp", "gpg")
)
COPYRIGHT: Final = "share/doc/nats-server/copyright"
COMMAND_TIMEOUT_S: Final = 300.0
# Dir::Etc::parts is replaced so that the machine's hooks do not run. Only its proxy and TLS
# settings are copied. An expired index is accepted: the hash is pinned, and `pin` never goes back
# in version.
APT_CONFIG: Final = """
Dir::Etc {{ main "{0}/none"; parts "{0}/empty"; sourcelist "{0}/sources.list"; sourceparts "{0}/empty";
    preferences "{0}/none"; preferencesparts "{0}/empty"; trusted "{0}/none"; trustedparts "{0}/empty"; }};
Dir::State "{0}"; Dir::State::status "/dev/null"; Dir::Cache "{0}"; Dir::Log "{0}";
Acquire {{ Check-Valid-Until "false"; Languages "none"; Retries "3"; }};
APT::Update::Error-Mode "any";
"""


class Pin(msgspec.Struct, frozen=True):
    """Debian's package for one architecture.

    Attributes:
        built_using: the Go modules that are linked into it.
        pinned_at: a time at which Debian testing had it, such as "20260131T120000Z".
    """

    version: str
    sha256: str
    built_using: str
    pinned_at: str


class FetchError(OSError):
    """Debian's build of nats-server is not available. The message gives the reason."""


def install(prefix: Path) -> None:
    """Put the pinned binary at `prefix`/bin/nats-server, atomically, with its copyright file.

    Raises:
        FetchError: the package is not available, or its binary does not run on this machine.
    """
    package = fetch_package()
    (prefix / "bin").mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=prefix) as directory:
        _run("dpkg-deb", "--extract", package, directory)
        binary = Path(directory, "usr/sbin/nats-server")
        if not is_supported(binary_version(binary)):
            raise FetchError(
                f"the binary in {package.name} does not run on this machine, or is not version"
                f" {SUPPORTED_VERSIONS}"
            )
        (prefix / COPYRIGHT).parent.mkdir(parents=True, exist_ok=True)
        Path(directory, "usr", COPYRIGHT).replace(prefix / COPYRIGHT)
        binary.replace(prefix / "bin/nats-server")


def fetch_package() -> Path:
    """Return the pinned package for this machine from the cache, downloading it if necessary.

    Raises:
        FetchError: there is no intact cached copy, and no archive has the pinned package.
    """
    architecture, pin = local_pin()
    cached = cached_package()
    if has_hash(cached, pin.sha256):
        return cached
    failures = []
    for archive in (*_list_archives(), f"{SNAPSHOTS}/{pin.pinned_at}"):
        try:
            with _private_apt(archive, [architecture]) as apt:
                apt.download(architecture, pin)
        except FetchError as error:
            failures.append(f"\n  {archive.rpartition('@')[2]}: {error}")
        else:
            return cached
    raise FetchError(
        f"nats-server {pin.version} ({architecture}) could not be downloaded from Debian {SUITE},"
        f" and there is no intact copy at {cached}.{''.join(failures)}\n"
        f"Copy the file from another machine's cache to the path above, or {MANUAL_INSTALLATION}."
        " In a clone, if Debian has replaced this version, run"
        f" `make pin-nats-server` and the tests, and commit {PIN_FILE.name}."
    )


def update_pin() -> None:
    """Pin the version that Debian testing has now, and cache it for all architectures.

    Raises:
        FetchError: that version is unsupported or older than the pin. The pin is then unchanged.
    """
    pins = read_pins()
    with _private_apt(_list_archives()[0], [*ARCHITECTURES.values()]) as apt:
        for architecture in ARCHITECTURES.values():
            pin = apt.describe(architecture)
            if not is_supported(parse_version(pin.version)):
                raise FetchError(
                    f"Debian {SUITE} has nats-server {pin.version}, but vmpool supports only"
                    f" {SUPPORTED_VERSIONS}. See docs/development/releases.md#update-dependencies."
                )
            previous = pins[architecture].version if architecture in pins else ""
            compare = ["dpkg", "--compare-versions", pin.version, "ge", previous]
            if run_program(compare, timeout_s=COMMAND_TIMEOUT_S).returncode:
                raise FetchError(
                    f"the mirror has nats-server {pin.version}, which is older than the pinned"
                    f" {previous}. Use a mirror that is up to date."
                )
            apt.download(architecture, pin)
            pins[architecture] = pin
            print(f"nats-server: {pin.version} for {architecture}")
    PIN_FILE.write_bytes(msgspec.json.format(msgspec.json.encode(pins)) + b"\n")


def read_pins() -> dict[str, Pin]:
    """Return the pins by Debian's name of the architecture."""
    return msgspec.json.decode(PIN_FILE.read_bytes(), type=dict[str, Pin])


def local_pin() -> tuple[str, Pin]:
    """Return this machine's Debian architecture, such as "amd64", and its pinned package.

    Raises:
        FetchError: no package is pinned for this architecture.
    """
    if platform.machine() not in ARCHITECTURES:
        raise FetchError(f"no package of nats-server is pinned for {platform.machine()}")
    architecture = ARCHITECTURES[platform.machine()]
    return architecture, read_pins()[architecture]


def cached_package() -> Path:
    """Return the path of this machine's package in the cache. The file may not exist."""
    return _cache_path(*local_pin())


def has_hash(file: Path, sha256: str) -> bool:
    """Return whether a file exists and has this SHA-256 hash."""
    return file.is_file() and hashlib.sha256(file.read_bytes()).hexdigest() == sha256


def _cache_path(architecture: str, pin: Pin) -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "vmpool" / f"nats-server_{pin.version}_{architecture}.deb"


def _list_archives() -> list[str]:
    """Return the Debian mirrors that this machine's apt uses, then Debian's own address."""
    try:
        system = platform.freedesktop_os_release()
    except OSError:
        system = {}
    mirrors = []
    if system.get("ID") == "debian":
        argv = ["apt-get", "indextargets", "--no-release-info", "--format=$(REPO_URI)"]
        argv += [f"Release: {system.get('VERSION_CODENAME')}", "Component: main"]
        listed = program_output(argv, timeout_s=COMMAND_TIMEOUT_S).split()
        mirrors = [uri.rstrip("/") for uri in listed]
    # Repositories of third parties often use Debian's code names too.
    mirrors.sort(key=lambda uri: not uri.endswith(("/debian", "/debian.list")))
    return [*dict.fromkeys([*mirrors, DEBIAN_ARCHIVE])]


class _Apt:
    """apt with its configuration and state in a temporary directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def run(self, *argv: str) -> str:
        """Run apt-get or apt-cache and return its output."""
        environment = os.environ | {"APT_CONFIG": f"{self._directory}/apt.conf", "LC_ALL": "C"}
        return _run(*argv, env=environment, cwd=self._directory)

    def describe(self, architecture: str) -> Pin:
        """Return a pin for the newest nats-server package in the signed index."""
        shown = self.run("apt-cache", "show", "--no-all-versions", f"nats-server:{architecture}")
        fields = HeaderParser().parsestr(shown)
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        return Pin(fields["Version"], fields["SHA256"], fields.get("Static-Built-Using", ""), now)

    def download(self, architecture: str, pin: Pin) -> None:
        """Download the pinned nats-server package into the cache.

        Raises:
            FetchError: the download failed, or the package does not have the pinned hash.
        """
        self.run("apt-get", "download", f"nats-server:{architecture}={pin.version}")
        (package,) = self._directory.glob(f"nats-server_*_{architecture}.deb")
        if not has_hash(package, pin.sha256):
            raise FetchError(f"{package.name} does not have the pinned hash {pin.sha256}")
        cached = _cache_path(architecture, pin)
        cached.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cached.parent) as staging:
            Path(shutil.copy(package, staging)).replace(cached)


@contextmanager
def _private_apt(archive: str, architectures: Sequence[str]) -> Iterator[_Apt]:
    """Yield a temporary apt that has fetched and verified the index of Debian testing.

    Args:
        archive: the URL of a Debian mirror.
        architectures: Debian architecture names, the primary one first.

    Raises:
        FetchError: apt or Debian's keyring is missing, or the index cannot be fetched.
    """
    keyring = next((path for path in KEYRINGS if path.exists()), None)
    if keyring is None or shutil.which("apt-get") is None:
        raise FetchError("this machine lacks apt or the package debian-archive-keyring")
    dump = ["apt-config", "dump", "--no-empty", "Acquire::http", "Acquire::https"]
    config = program_output(dump, timeout_s=COMMAND_TIMEOUT_S)
    config += "".join(f'APT::Architectures:: "{each}";\n' for each in architectures)
    config += f'APT::Architecture "{architectures[0]}";\n'
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        for each in ("empty", "lists/partial", "archives/partial"):
            (directory / each).mkdir(parents=True)
        source = f"deb [signed-by={keyring}] {archive} {SUITE} main\n"
        config += APT_CONFIG.format(directory)
        for file, text in (("sources.list", source), ("apt.conf", config)):
            # The URL of a mirror or proxy can contain a password.
            (directory / file).touch(mode=0o600)
            (directory / file).write_text(text)
        directory.chmod(0o755)  # Run by root, apt fetches the index as the user _apt.
        apt = _Apt(directory)
        apt.run("apt-get", "update")
        yield apt


def _run(*argv: str | Path, **options: object) -> str:
    """Run a command and return its standard output, or raise FetchError if it fails."""
    done = run_program(argv, timeout_s=COMMAND_TIMEOUT_S, **options)
    if done.returncode:
        raise FetchError(f"{argv[0]} {argv[1]} failed: {' '.join(done.stderr.split())[-1000:]}")
    return done.stdout


def main(arguments: Sequence[str]) -> None:
    """Run the subcommand `install PREFIX` or `pin`, and exit with a message on an error."""
    try:
        match arguments:
            case ["install", prefix]:
                install(Path(prefix))
            case ["pin"]:
                update_pin()
            case _:
                raise SystemExit(__doc__)
    except OSError as error:
        raise SystemExit(f"nats-server: {error}") from None


if __name__ == "__main__":
    main(sys.argv[1:])
