"""Every subprocess failure gives its caller a reason instead of an exception."""

import pytest

from shared.process.programs import program_output, run_for_error


@pytest.mark.parametrize(
    ("argv", "timeout_s", "why"),
    [
        (["sh", "-c", "echo half; echo broken >&2; exit 2"], 60, "broken"),
        (["sh", "-c", "exit 3"], 60, "exit code 3"),
        (["/no/such/program"], 60, "No such file"),
        (["sleep", "600"], 0.01, "timed out"),
    ],
)
def test_a_failure_has_a_reason_and_no_output(argv: list[str], timeout_s: float, why: str) -> None:
    assert why in run_for_error(argv, timeout_s=timeout_s)
    assert program_output(argv, timeout_s=timeout_s) == ""


def test_output_on_stderr_is_not_a_failure() -> None:
    argv = ["sh", "-c", "echo done; echo remark >&2"]
    assert (run_for_error(argv, timeout_s=60), program_output(argv, timeout_s=60)) == ("", "done\n")
