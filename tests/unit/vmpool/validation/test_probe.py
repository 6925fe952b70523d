"""A guest that does not respond is reported with the evidence that its host has."""

from unittest.mock import Mock

import pytest

from vmpool.validation.guest import GuestError
from vmpool.validation.probe import Probe


@pytest.mark.parametrize(
    ("console_log", "evidence"),
    [("", "it has printed nothing"), ("first\r\nlast\r\n", "its last output was 'last'")],
)
def test_a_silent_guest_is_reported_with_its_last_output(console_log: str, evidence: str) -> None:
    context = Mock(**{"client.call.return_value": console_log})
    probe = Probe(context, "vm", "host")
    probe.console = Mock(**{"wait_for_boot.side_effect": GuestError("no response")})

    with pytest.raises(GuestError, match=f"no response; {evidence}"):
        probe.boot()
