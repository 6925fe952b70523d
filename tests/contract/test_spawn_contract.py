"""A program behaves the same whether this process or the launcher has forked it.

See docs/design/host-health.md#stalled-storage.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Final

import pytest

from shared.process import launcher_client
from shared.process.background import run_program_async
from shared.process.descriptors import memfd_create
from shared.process.launcher_client import LAUNCHER, spawn
from shared.process.programs import run_program
from shared.untrusted.sandbox import _landlock_ruleset, start_sandboxed
from tests.support.launcher import using_launcher

TIMEOUT_S: Final = 120.0
on_both = pytest.mark.usefixtures("either_parent")


@pytest.fixture(params=["fork", "launcher"])
def either_parent(request: pytest.FixtureRequest) -> Iterator[None]:
    with using_launcher() if request.param == "launcher" else nullcontext():
        yield


@on_both
def test_input_output_and_exit_code_are_passed_on() -> None:
    text = "line\n" * 100_000
    done = run_program(["sh", "-c", "cat; echo why >&2; exit 3"], timeout_s=TIMEOUT_S, input=text)
    assert (done.returncode, done.stdout, done.stderr) == (3, text, "why\n")


@on_both
async def test_the_event_loop_can_wait_for_a_program() -> None:
    done = await run_program_async(["echo", "text"], timeout_s=TIMEOUT_S)
    assert (done.returncode, done.stdout) == (0, "text\n")


@on_both
def test_a_program_gets_its_settings(tmp_path: Path) -> None:
    script = 'pwd; umask; echo "$NAME $HOME"; cut -d " " -f 4,6 /proc/$$/stat'
    with spawn(
        ["sh", "-c", script],
        stdout=subprocess.PIPE,
        cwd=tmp_path,
        env={"NAME": "ä=1", "PATH": os.defpath},
        umask=0o027,
        start_new_session=True,
    ) as process:
        lines = process.communicate()[0].decode().splitlines()
    assert lines == [str(tmp_path), "0027", "ä=1 ", f"{os.getpid()} {process.pid}"]


@on_both
def test_a_program_inherits_exactly_the_descriptors_that_it_is_given() -> None:
    files = [memfd_create(f"file{index}") for index in range(12)]
    given = files[::-2]
    try:
        with spawn(["sleep", "1000"], pass_fds=given) as process:
            links = list(Path(f"/proc/{process.pid}/fd").iterdir())
            try:
                memory = {int(x.name): os.readlink(x) for x in links if _is_memory_or_socket(x)}
            finally:
                process.kill()
        assert memory == {each: os.readlink(f"/proc/self/fd/{each}") for each in given}
    finally:
        for each in files:
            os.close(each)


def _is_memory_or_socket(link: Path) -> bool:
    """Ignore the standard streams, and the libraries that the program opens while it starts."""
    try:
        return int(link.name) > 2 and os.readlink(link).startswith(("/memfd:", "socket:"))
    except FileNotFoundError:
        return False


@on_both
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT, signal.SIGPIPE])
def test_no_signal_is_blocked_or_ignored(signum: signal.Signals) -> None:
    with spawn(["sleep", "1000"]) as process:
        process.send_signal(signum)
        try:
            assert process.wait(TIMEOUT_S) == -signum
        finally:
            process.kill()


@on_both
def test_a_failed_start_names_the_missing_file(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="'no-such-program'"):
        spawn(["no-such-program"], stdout=subprocess.PIPE)
    with pytest.raises(FileNotFoundError, match="no-such-directory"):
        spawn(["true"], cwd=tmp_path / "no-such-directory")


@on_both
def test_a_program_is_killed_at_its_timeout() -> None:
    done = run_program(["sleep", "1000"], timeout_s=0.01)
    assert (done.returncode, "timed out" in done.stderr) == (1, True)


@on_both
def test_a_sandboxed_program_can_read_only_its_own_files(tmp_path: Path) -> None:
    with _landlock_ruleset((), ()) as ruleset:
        if ruleset < 0:
            pytest.skip("this kernel has no Landlock")
    own, other = tmp_path / "own", tmp_path / "other"
    for file in (own, other):
        file.write_text(file.name)
    with start_sandboxed(["cat", str(own), str(other)], [own], stdout=subprocess.PIPE) as process:
        assert process.communicate()[0] == b"own"
    assert run_program(["cat", other], timeout_s=TIMEOUT_S).stdout == "other"


@on_both
def test_concurrent_starts_do_not_mix_their_output() -> None:
    words = [str(number) for number in range(50)]
    with ThreadPoolExecutor(16) as threads:
        results = threads.map(lambda word: run_program(["echo", word], timeout_s=TIMEOUT_S), words)
        assert [done.stdout.strip() for done in results] == words


# The socket of a replaced launcher is closed when the last thread has stopped using it.
@pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
def test_a_launcher_that_dies_or_hangs_is_replaced_and_its_programs_continue(
    signum: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launcher_client, "RESPONSE_TIMEOUT_S", 5.0)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with using_launcher(), start_sandboxed(["cat"], [], **pipes) as earlier:  # type: ignore[arg-type]
        os.kill(failed := LAUNCHER.pid, signum)
        os.waitid(os.P_PID, failed, os.WEXITED | os.WSTOPPED | os.WNOWAIT)

        assert run_program([sys.executable, "-V"], timeout_s=TIMEOUT_S).returncode == 0

        assert LAUNCHER.pid != failed
        assert earlier.communicate(b"still here")[0] == b"still here"


def test_a_signal_to_the_process_group_does_not_end_the_launcher() -> None:
    with using_launcher():
        run_program(["true"], timeout_s=TIMEOUT_S)
        os.kill(pid := LAUNCHER.pid, signal.SIGINT)
        assert run_program(["true"], timeout_s=TIMEOUT_S).returncode == 0
        assert LAUNCHER.pid == pid
