"""Installed pools on which a reader follows the runbooks."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.e2e.lab.guide_reader import GuideMachine, Reader, Step
from tests.e2e.lab.pools import START_S_MAX, is_replicated
from tests.support.guides import (
    runnable_commands,
)
from tests.support.lab.debian_guest import guest_network
from tests.support.lab.machines import clean_machines
from tests.support.lab.recorder import Recorder, install_recorder
from tests.support.pool import until

wait = partial(until, timeout_s=START_S_MAX)


def install(reader: Reader, name: str) -> None:
    machine = reader.machines[name]
    machine.boot()
    machine.install(reader.package)
    install_recorder(machine)


def token(reader: Reader, *, on: str = "n1") -> str:
    return reader.machines[on].vmpool("pool", "token").split()[-1]


@contextmanager
def pool_of(
    directory: Path, package: Path, *, members: int, spare: int, options: str = ""
) -> Iterator[Reader]:
    """Yield a reader who types on the last member. The spare machines are off."""
    with (
        clean_machines(directory, "recov", members + spare, GuideMachine) as created,
        guest_network(directory, created[0].network) as network,
    ):
        reader = Reader({x.name: x for x in created}, created[0], network, package)
        install(reader, "n1")
        reader.type(f"vmpool pool init {options}")
        reader.wait_for_hosts(1)
        for machine in created[1:members]:
            install(reader, machine.name)
            reader.type(f"vmpool pool join {token(reader)}", on=machine.name)
        reader.wait_for_hosts(members)
        if members >= 3:
            wait(partial(is_replicated, created[0]), what="the log is replicated")
        reader.usual = created[members - 1]
        yield reader


def follow(reader: Reader, guide: str, heading: str, steps: dict[str, Step] | None = None) -> None:
    commands = [x for x in runnable_commands(guide) if x.heading == heading]
    assert commands
    for command in commands:
        reader.follow(command, steps or {})


def start_on(reader: Reader, name: str, host: str) -> None:
    (uuid,) = reader.call("host.get_by_name_label", host)
    uuid = reader.call("host.get_uuid", uuid)
    start = partial(reader.usual.run, "vm-start", f"vm={name}", f"on={uuid}")
    wait(lambda: start().returncode == 0, what=f"{name} has started")


def last_record(guest: Recorder) -> int:
    guest.poll()
    return max(guest.runs[-1].printed_at)


def report(reader: Reader) -> list[dict[str, str]]:
    """Wait until the verification has ended, and return the report."""

    def entries() -> list[dict[str, str]]:
        found: list[dict[str, str]] = reader.call("pool.get_restore_report")
        assert "declare-dead" not in str(found)
        return [] if any(x["kind"] == "waiting" for x in found) else found

    return wait(entries, what="the verification has ended")
