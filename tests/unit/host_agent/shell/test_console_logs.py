"""Console logs are bounded and private, and show a VM only its own output as plain text."""

import os
import stat
import time
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from host_agent.shell.qemu import console_logs
from host_agent.shell.qemu.console_logs import LOG_BYTES_MAX, UNUSED_AFTER_S, ConsoleLogs
from shared.process.control_characters import sanitize_text
from shared.protocol.requests.console_log import TAIL_BYTES_MAX, plain_text

VM, ANNA, BEN = "1234", "OpaqueRef:anna", "OpaqueRef:ben"


@pytest.fixture
def logs(tmp_path: Path) -> ConsoleLogs:
    return ConsoleLogs(str(tmp_path / "consoles"))


def run_guest(logs: ConsoleLogs, output: bytes, *, vm: str = VM, owner: str = ANNA) -> None:
    assert logs.prepare(vm, owner)
    with Path(logs.path(vm)).open("ab") as file:
        file.write(output)


def test_a_flood_is_trimmed_to_a_private_tail_while_the_guest_keeps_writing(
    logs: ConsoleLogs,
) -> None:
    run_guest(logs, b"")
    directory = Path(logs.directory)
    Path(f"{logs.path(VM)}.2").write_bytes(b"rotated by virtlogd")
    with Path(logs.path(VM)).open("ab", buffering=0) as guest:
        for _ in range(3):
            guest.write(b"x" * LOG_BYTES_MAX + b"Kernel ")
            logs.trim()
        guest.write(b"panic")
    assert logs.read(VM, ANNA).data == b"Kernel panic".rjust(TAIL_BYTES_MAX, b"x")
    files = list(directory.glob("*.log*"))
    assert sum(file.stat().st_size for file in files) == TAIL_BYTES_MAX + len(b"panic")
    assert {stat.S_IMODE(x.stat().st_mode) for x in (directory, *files)} == {0o700, 0o600}


def test_a_vm_that_reuses_a_uuid_sees_only_its_own_output(logs: ConsoleLogs) -> None:
    run_guest(logs, b"secret " * LOG_BYTES_MAX)
    assert logs.read(VM, BEN).data == b""
    run_guest(logs, b"one ", owner=BEN)
    run_guest(logs, b"two", owner=BEN)
    for _ in range(2):
        assert (logs.read(VM, BEN).data, logs.read(VM, ANNA).data) == (b"one two", b"")
        logs.trim()


def test_a_damaged_owner_hides_the_output_and_is_repaired_by_a_start(logs: ConsoleLogs) -> None:
    run_guest(logs, b"old")
    owner = Path(logs.path(VM)).with_suffix(".owner")
    owner.unlink()
    owner.write_bytes(b"\0")
    assert logs.read(VM, ANNA).data == b""
    run_guest(logs, b"new")
    assert logs.read(VM, ANNA).data == b"new"


def test_only_unused_logs_are_deleted_if_obsolete_or_surplus(
    logs: ConsoleLogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console_logs, "UNUSED_LOGS_MAX", 1)
    names, now_s = ("running", "oldest", "halted", "destroyed", "starting"), time.time()
    for number, vm in enumerate(names[:-1]):
        run_guest(logs, b"output", vm=vm)
        for file in Path(logs.directory).glob(f"*-{vm}.*"):
            os.utime(file, (0, now_s - 2 * UNUSED_AFTER_S + number), follow_symlinks=False)
    run_guest(logs, b"output", vm="starting")
    obsolete = dict.fromkeys(("running", "destroyed", "starting"), ANNA) | {"halted": BEN}
    assert logs.sweep(obsolete, active={"running"}, now_s=now_s) == {"halted": ANNA}
    left = {file.stem.removeprefix("vmpool-") for file in Path(logs.directory).iterdir()}
    assert left == {"running", "halted", "starting"}


def test_short_lived_vms_do_not_displace_older_logs(
    logs: ConsoleLogs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console_logs, "UNUSED_LOGS_MAX", 1)
    now_s = time.time()
    for vm, age_s in {"oldest": 90_000, "halted": 80_000, "test1": 900, "test2": 600}.items():
        run_guest(logs, b"output", vm=vm)
        for file in Path(logs.directory).glob(f"*-{vm}.*"):
            os.utime(file, (0, now_s - age_s), follow_symlinks=False)
    assert logs.sweep({}, active=(), now_s=now_s).keys() == {"halted", "test2"}


def test_escape_sequences_are_removed_with_their_parameters() -> None:
    output = b"\x1b[6n\x1b]52;c;cm0=\x07[\x1b[0;32m OK \x1b[0m]\r\r\n\x1bP$q\x1b\\\x05\x1bZlogin: "
    assert plain_text(output) == "[ OK ]\nlogin: "


@given(st.binary())
@example(b"\x1b\x1b[0m[6n\xc2\x9b6n\xef\xbf\xbf")
@example(b"\x1b]0;a title without an end\nKernel panic")
def test_no_control_character_survives(output: bytes) -> None:
    text = plain_text(output + b"\nend")
    assert sanitize_text(text) == text
    assert text.endswith("\nend")
