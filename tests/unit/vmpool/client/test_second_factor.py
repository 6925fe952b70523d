"""A mistyped code is reported as such, and not as a wrong password."""

import pytest

from vmpool.client.errors import UsageError
from vmpool.client.second_factor import SecondFactor


@pytest.mark.parametrize("code", ["", "12345", "1234567", "abcd-efgh-ijkl", "abcd-efgh-ijkl-mn01"])
def test_a_malformed_code_is_not_sent(code: str) -> None:
    with pytest.raises(UsageError, match="six digits"):
        SecondFactor([code]).next_code("anna")


def test_spaces_in_a_code_are_ignored() -> None:
    factor = SecondFactor(["123 456", " ABCD-efgh-ijkl-mn27"])
    assert [factor.next_code("anna") for _ in range(2)] == ["123456", "ABCD-efgh-ijkl-mn27"]
