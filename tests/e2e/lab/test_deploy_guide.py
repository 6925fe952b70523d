"""The commands of deploy.md run as written, in order, and create a default pool with a Debian guest.

n1 and n2 become hosts, n3 the tiebreaker, and n4 is added and removed. The commands share these
machines. A failed command does not prevent the later ones from running.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lab.guide_reader import GUIDE_MARKS, Reader, reader_of_new_machines
from tests.e2e.lab.guide_steps import DEPLOY_STEPS
from tests.support.guides import DEPLOY, Command, runnable_commands

pytestmark = GUIDE_MARKS


@pytest.fixture(scope="module")
def reader(
    package: Path, next_package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Reader]:
    directory = tmp_path_factory.mktemp("deploy")
    with reader_of_new_machines(directory, package, name="dply", count=4, usual="n1") as created:
        shutil.copy(next_package, created.usual.directory / "root")
        created.values["vmpool_0.3.0+debian12_amd64.deb"] = next_package.name
        yield created


@pytest.mark.parametrize("command", runnable_commands(DEPLOY), ids=str)
def test_the_command_runs_as_written(reader: Reader, command: Command) -> None:
    reader.follow(command, DEPLOY_STEPS)
