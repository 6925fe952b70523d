"""Which interfaces can become the port of a bridge."""

from pathlib import Path

import pytest

from vmpool.machine.system.bridge import why_not_bridgeable


@pytest.mark.parametrize(
    ("has", "kind", "reason"),
    [
        ("", "1", ""),
        ("bridge", "1", "is a bridge"),
        ("wireless", "1", "access point"),
        ("", "65534", "not an Ethernet interface"),
    ],
)
def test_only_ethernet_that_is_in_no_bridge_yet_can_join_one(
    tmp_path: Path, has: str, kind: str, reason: str
) -> None:
    (tmp_path / "eth0" / has).mkdir(parents=True)
    (tmp_path / "eth0" / "type").write_text(f"{kind}\n")
    assert reason in why_not_bridgeable("eth0", tmp_path)
    assert bool(reason) == bool(why_not_bridgeable("eth0", tmp_path))


def test_the_reason_names_the_bridge_that_a_port_belongs_to(tmp_path: Path) -> None:
    for name in ("br0", "eth0"):
        (tmp_path / name).mkdir()
    (tmp_path / "eth0" / "master").symlink_to(tmp_path / "br0")
    assert why_not_bridgeable("eth0", tmp_path) == "it belongs to br0"
    assert why_not_bridgeable("eth1", tmp_path) == "there is no such interface"
