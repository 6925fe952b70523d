"""Cleanup and error messages when a step of a CLI command fails."""

from pathlib import Path

import pytest

from vmpool.client.errors import ApiError, OperationError, undo_on_error, wrap_os_error


@pytest.mark.parametrize("error", [ApiError(["SR_FULL"]), KeyboardInterrupt()])
def test_what_is_half_made_is_removed_however_the_rest_fails(error: BaseException) -> None:
    made = ["disk"]
    with pytest.raises(type(error)), undo_on_error(made.remove, "disk"):
        raise error
    assert made == []


def test_what_is_whole_stays() -> None:
    made = ["disk"]
    with undo_on_error(made.remove, "disk"):
        pass
    assert made == ["disk"]


def test_the_first_error_is_raised_if_undoing_fails_too() -> None:
    def refuse() -> None:
        raise ApiError(["VDI_IN_USE"])

    with pytest.raises(ApiError, match="SR_FULL"), undo_on_error(refuse):
        raise ApiError(["SR_FULL"])


def test_a_file_that_cannot_be_read_is_named_once_with_the_reason(tmp_path: Path) -> None:
    with pytest.raises(OperationError) as told, wrap_os_error("x cannot be read"):
        (tmp_path / "x").read_text()
    assert str(told.value) == "x cannot be read: No such file or directory"
