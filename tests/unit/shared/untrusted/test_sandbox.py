"""The sandbox limits the memory and time for reading untrusted files."""

import os
import resource
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from shared.untrusted.sandbox import start_sandboxed


@pytest.mark.parametrize(
    ("code", "told"),
    [("bytearray(1 << 30)", "MemoryError"), ("while True: pass", "")],
)
def test_a_process_that_exceeds_a_limit_is_terminated(code: str, told: str) -> None:
    with start_sandboxed(
        (sys.executable, "-c", code),
        [],
        cpu_s_max=1,
        memory_bytes_max=256 << 20,
        stderr=subprocess.PIPE,
    ) as process:
        _, said = process.communicate()
    assert told in said.decode()
    assert process.returncode == (1 if told else -signal.SIGXCPU)


def test_oom_score_and_limits_apply_only_to_the_sandboxed_process() -> None:
    before = resource.getrlimit(resource.RLIMIT_DATA)
    with start_sandboxed(("sleep", "1000"), []) as process:
        score = Path(f"/proc/{process.pid}/oom_score_adj").read_text()
        process.kill()
    assert score == "1000\n"
    assert resource.getrlimit(resource.RLIMIT_DATA) == before


def test_limits_apply_even_if_the_parent_is_not_scheduled(monkeypatch: pytest.MonkeyPatch) -> None:
    start = subprocess.Popen

    def start_and_stall(*arguments: Any, **options: Any) -> Any:
        process = start(*arguments, **options)
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        return process

    monkeypatch.setattr(subprocess, "Popen", start_and_stall)
    argv = ("sh", "-c", "ulimit -t; ulimit -d")
    with start_sandboxed(
        argv, [], cpu_s_max=7, memory_bytes_max=256 << 20, stdout=subprocess.PIPE
    ) as process:
        assert process.communicate()[0].split() == [b"7", b"262144"]
