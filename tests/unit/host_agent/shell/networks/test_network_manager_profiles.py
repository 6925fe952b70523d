"""The profile of an interface is found in the output of nmcli."""

from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.networks.interfaces import _network_manager_profile
from tests.support.fake_programs import fake_program

# Recorded with nmcli 1.42 (Debian 12) and 1.52 (Debian 13), which behave alike. In the C locale,
# nmcli prints a question mark for each non-ASCII character.
NMCLI: Final = r"""
uuid=f0b3e141-cde3-4943-b293-957a99a90d8a
[ "$1" != --get-values ] || exec echo $uuid
[ "$LC_ALL" = C.UTF-8 ] && name='Büro\: lan' || name='B?ro\: lan'
printf '%s\n' "$uuid:${0%/*}/$name.nmconnection"
echo 1ba753c8-f9da-4283-afa3-1c55f17ecff0:/run/NetworkManager/system-connections/lo.nmconnection
"""


def test_a_profile_with_a_non_ascii_name_is_found_in_the_c_locale(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_program(tmp_path / "nmcli", NMCLI, monkeypatch)
    (tmp_path / "Büro: lan.nmconnection").write_text("[connection]\n")
    monkeypatch.setenv("LC_ALL", "C")

    assert _network_manager_profile("eth0") == "[connection]\n"
