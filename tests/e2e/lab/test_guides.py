"""The commands of the guides to daily work run as written, in order, on a default installed pool.

The pool has three hosts with local storage, and a Debian guest with cloud-init. The guides share it,
but each can also run alone, for example with `-k back-up-vms`. A failed command does not prevent the
later ones from running. `-s` shows the terminal.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.lab.guide_reader import GUIDE_MARKS, Reader, reader_of_new_machines
from tests.e2e.lab.guide_steps import S3_SERVER, STEPS
from tests.e2e.lab.pools import START_S_MAX, is_replicated
from tests.support.guides import DAILY_GUIDES, DEPLOY, Command, commands_under, runnable_commands
from tests.support.pool import until
from tests.support.s3 import KEY, has_s3_server, s3_server

pytestmark = GUIDE_MARKS
(UNATTENDED_INSTALLATION,) = commands_under(DEPLOY, "Unattended installation")
COMMANDS: Final = [command for guide in DAILY_GUIDES for command in runnable_commands(guide)]


@pytest.fixture(scope="module")
def reader(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    """The reader types on n2, because the guides reboot n1."""
    directory = tmp_path_factory.mktemp("guides")
    with ExitStack() as stack:
        created = stack.enter_context(
            reader_of_new_machines(directory, package, name="guide", count=3, usual="n2")
        )
        for machine in created.machines.values():
            machine.boot()
            machine.install(package)
        created.type(UNATTENDED_INSTALLATION)
        first = created.machines["n1"]
        until(lambda: is_replicated(first), what="the log is replicated", timeout_s=START_S_MAX)
        created.wait_for_hosts(3)
        if has_s3_server():
            url = stack.enter_context(s3_server(directory, first.network.gateway))
            created.values |= {S3_SERVER: url, "BUCKET/PATH": "vms/lab", "…": KEY}
        yield created


@pytest.mark.parametrize("command", COMMANDS, ids=str)
def test_the_command_runs_as_written(reader: Reader, command: Command) -> None:
    reader.follow(command, STEPS[command.guide])
