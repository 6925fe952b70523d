"""Machines install and update vmpool from the repository that `make release` writes.

They follow the how-to guide. The tests share their machines and run in order.
"""

import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from deploy.package.release import add_package, write_indexes
from deploy.package.signing import signing_key
from tests.e2e.lab.installed_pools import are_complete, pool_with_guests, starts, versions
from tests.e2e.lab.pools import START_S_MAX, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.next_version import (
    CURRENT_VERSION,
    LATEST_VERSION,
    NEXT_VERSION,
    next_version,
)
from tests.support.pool import until
from tests.support.small_package import new_key, small_package
from tests.support.tampered_repository import TAMPERINGS, modify_package

pytestmark = [*BOOTED, pytest.mark.skipif(not shutil.which("apt-ftparchive"), reason="needs apt")]
HOW_TO = Path("docs/how-to")
PORT = 8000


@pytest.fixture(scope="module")
def repository(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("web") / "repository"
    publish(package, folder)
    return folder


@pytest.fixture(scope="module")
def machines(
    repository: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[BootedMachine]]:
    """A pool of three with a protected guest on each, whose first machine serves the repository to all."""

    def install(machine: BootedMachine) -> None:
        if machine.name == "n1":
            serve(repository, machine)
            machine.command("systemd-run", "--unit=web", *how_to_serve("/srv/repository"))
        address = f"http://{machine.network.address(1)}:{PORT}"
        machine.install_packages("gpgv", "iproute2", "wget")
        # The machines of this lab can reach no other repository.
        alone = "rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/*"
        machine.command("sh", "-ec", alone)
        machine.command("sh", "-ec", how_to_install(address))

    with pool_with_guests(tmp_path_factory.mktemp("released"), "released", install) as made:
        yield made


def how_to_serve(folder: str) -> list[str]:
    """Return the command of the how-to that serves a repository."""
    text = Path("docs/development/releases.md").read_text()
    (command,) = re.findall(r"^python3 -m http.*", text, re.MULTILINE)
    return str(command).replace("dist/repository", folder).split()


def how_to_install(address: str) -> str:
    """Return the commands of the how-to for a repository at this address."""
    text = (HOW_TO / "deploy.md").read_text()
    (commands,) = re.findall(r"```sh\n(repository=.*?)```", text, re.DOTALL)
    commands = re.sub("^repository=.*", f"repository={address}", commands)
    return commands.replace("sudo ", "").replace("apt install", "apt install --yes")


def test_a_tampered_repository_is_refused_in_one_sentence_and_changes_nothing(
    machines: list[BootedMachine], repository: Path, next_package: Path
) -> None:
    first, system = machines[0], next_package.stem.partition("+")[2]
    with signing_key("") as key:
        for why, harm in TAMPERINGS.items():
            serve(repository, first)
            publish(next_package, first.shared / "repository")
            harm(first.shared / "repository", key)
            assert why in refused(first, "--yes")
        changed = small_package(first.shared, "99.0", system, key)
    modify_package(changed)
    assert "was modified after it was signed" in refused(first, f"/srv/{changed.name}")
    with new_key() as stranger:
        strange = small_package(first.shared, "99.1", system, stranger)
    assert "a key that this machine does not trust" in refused(first, f"/srv/{strange.name}")
    assert versions(machines) == {CURRENT_VERSION}
    serve(repository, first)


def test_an_installed_pool_finds_the_next_version_shows_its_changes_and_installs_it(
    machines: list[BootedMachine], next_package: Path
) -> None:
    first = machines[0]
    assert "no newer version" in first.vmpool("pool", "update")

    publish(next_package, first.shared / "repository")
    asked = first.run("pool", "update")
    assert "What somebody waited for." in asked.stdout
    assert asked.stdout.count("## ") == 1
    assert versions(machines) == {CURRENT_VERSION}
    began = starts(machines)
    first.vmpool("pool", "update", "--yes")
    assert versions(machines) == {NEXT_VERSION}
    assert starts(machines) == began


def test_a_pool_takes_no_older_version(
    machines: list[BootedMachine], repository: Path, package: Path
) -> None:
    """An attacker replays the old, validly signed repository, or supplies the old package."""
    first = machines[0]
    serve(repository, first)
    assert f"has only {CURRENT_VERSION}, which is older than {NEXT_VERSION}" in refused(
        first, "--yes"
    )
    shutil.copy(package, first.shared)
    assert f"cannot downgrade to {CURRENT_VERSION}" in refused(first, f"/srv/{package.name}")
    assert versions(machines) == {NEXT_VERSION}


def test_no_guest_ends_when_all_machines_are_upgraded_at_once(
    machines: list[BootedMachine], package: Path, tmp_path: Path
) -> None:
    first, began = machines[0], starts(machines)
    publish(next_version(package, tmp_path, LATEST_VERSION), first.shared / "repository")
    upgrade = ("sh", "-ec", "apt-get update; apt-get upgrade --yes")
    with ThreadPoolExecutor() as at_once:
        for done in [at_once.submit(machine.command, *upgrade) for machine in machines]:
            done.result()
    until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
    until(
        lambda: are_complete(machines),
        what="the event log has three replicas",
        timeout_s=START_S_MAX,
    )
    until(
        lambda: versions(machines) == {LATEST_VERSION},
        what="all machines run the new version",
        timeout_s=START_S_MAX,
    )
    assert starts(machines) == began


def serve(repository: Path, machine: BootedMachine) -> None:
    """Have a machine serve this instead of what it has."""
    served = machine.shared / "repository"
    shutil.rmtree(served, ignore_errors=True)
    shutil.copytree(repository, served)


def refused(machine: BootedMachine, *arguments: str) -> str:
    """Return why the pool is not updated."""
    done = machine.run("pool", "update", *arguments)
    assert done.returncode
    return " ".join(done.stderr.split())


def publish(package: Path, repository: Path) -> None:
    """Add a package to a repository."""
    with signing_key("") as key:
        add_package(repository, package)
        write_indexes(repository, key)
