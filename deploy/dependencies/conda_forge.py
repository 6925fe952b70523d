"""Installs programs from conda-forge that Debian's stable releases lack, above all Python itself.

    conda_forge.py python DIRECTORY [FINAL_DIRECTORY]   the pinned Python
    conda_forge.py programs DIRECTORY SPECIFICATION...  tools for tests, such as "nodejs=26"
    conda_forge.py pin                                  pins the newest build of .python-version

The set-up runs this file with the distribution's older Python, so it imports nothing of vmpool.
"""

import asyncio
import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import rattler

PIN_FILE: Final = Path(__file__).with_name("python.json")
VERSION_FILE: Final = Path(__file__).parents[2] / ".python-version"
CHANNEL: Final = "conda-forge"
PLATFORMS: Final = ("linux-64", "linux-aarch64")
GLIBC: Final = "2.36"  # Debian 12
# Python requires these packages, but vmpool does not use them, or takes them from the system.
OMITTED: Final = (
    *("_openmp_mutex", "ca-certificates", "ld_impl", "libgcc", "libgomp", "libpython"),
    *("ncurses", "python_abi", "readline", "tk", "tzdata"),
)
# The administrator's CAs, TLS policy and time zones apply to this Python as to the distribution's.
SYSTEM_FILES: Final = {
    "ssl/cert.pem": "/etc/ssl/certs/ca-certificates.crt",
    "ssl/openssl.cnf": "/etc/ssl/openssl.cnf",
    "share/zoneinfo": "/usr/share/zoneinfo",
}


async def install_python(directory: Path, final_directory: Path) -> None:
    """Install the pinned packages in `directory`, for use in `final_directory`.

    The license texts of each package are copied to the subdirectory `licenses`.
    """
    platform = rattler.Subdir.current()
    pins = json.loads(PIN_FILE.read_bytes())[str(platform)]
    names = [pin["name"] for pin in pins]
    found = await rattler.Gateway().query([CHANNEL], [platform], names, recursive=False)
    by_hash = {each.sha256.hex(): each for source in found for each in source if each.sha256}
    if missing := [pin["name"] for pin in pins if pin["sha256"] not in by_hash]:
        raise SystemExit(f"{CHANNEL} has no package with the pinned hash for {', '.join(missing)}")
    records = [by_hash[pin["sha256"]] for pin in pins]
    await rattler.install(
        records, directory, alternative_target_prefix=final_directory, show_progress=False
    )
    _link_system_files(directory)
    _replace_metadata_with_licenses(directory)


def _link_system_files(directory: Path) -> None:
    for name, target in SYSTEM_FILES.items():
        (directory / name).unlink(missing_ok=True)
        (directory / name).symlink_to(target)


def _replace_metadata_with_licenses(directory: Path) -> None:
    for file in (directory / "conda-meta").glob("*.json"):
        package = json.loads(file.read_bytes())
        texts = Path(package["extracted_package_dir"], "info/licenses")
        if texts.is_dir():  # SQLite is in the public domain.
            shutil.copytree(texts, directory / "licenses" / package["name"])
    shutil.rmtree(directory / "conda-meta")


async def install_programs(directory: Path, specifications: Sequence[str]) -> None:
    """Install the newest packages that match, with their dependencies."""
    records = await _solve(specifications, str(rattler.Subdir.current()))
    await rattler.install(records, directory, show_progress=False)


async def update_pin() -> None:
    """Pin the newest build of the Python series in .python-version, for all platforms."""
    series = VERSION_FILE.read_text().strip()
    wanted = f"python {series}.* *_cp{series.replace('.', '')}"  # not the free-threaded build
    pins = {
        platform: [
            {
                "name": each.name.normalized,
                "version": str(each.version),
                "license": each.license,
                "sha256": (each.sha256 or b"").hex(),
            }
            for each in sorted(await _solve([wanted], platform), key=lambda each: each.file_name)
            if not each.name.normalized.startswith(OMITTED)
        ]
        for platform in PLATFORMS
    }
    PIN_FILE.write_text(json.dumps(pins, indent=2) + "\n")


async def _solve(specifications: Sequence[str], platform: str) -> list[rattler.RepoDataRecord]:
    system = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0")
        )
        for name, version in (("__glibc", GLIBC), ("__linux", "6.1"), ("__unix", "0"))
    ]
    platforms = [rattler.Subdir(platform), rattler.Subdir("noarch")]
    return [
        *await rattler.solve(
            [CHANNEL], specifications, platforms=platforms, virtual_packages=system
        )
    ]


def main(arguments: Sequence[str]) -> None:
    """Run a subcommand."""
    match arguments:
        case ["python", directory, *final] if len(final) <= 1:
            asyncio.run(install_python(Path(directory), Path(*final or [directory])))
        case ["programs", directory, *specifications]:
            asyncio.run(install_programs(Path(directory), specifications))
        case ["pin"]:
            asyncio.run(update_pin())
        case _:
            raise SystemExit(__doc__)


if __name__ == "__main__":
    main(sys.argv[1:])
