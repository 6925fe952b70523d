"""The machine identity that is stored on a machine's disk."""

from pathlib import Path

import msgspec
import pytest

from host_agent.shell import machine
from shared.protocol.machine import MachineIdentity


@pytest.mark.parametrize("content", [b"", b'{"hardware": {"ser', b'{"hardware": 1}', b"\xff\0"])
def test_a_damaged_identity_file_is_written_again(
    content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "machine.json"
    file.write_bytes(content)
    monkeypatch.setattr(machine, "IDENTITY_FILE", file)
    assert not machine.is_clone()
    stored = msgspec.json.decode(file.read_bytes(), type=MachineIdentity)
    assert stored.hardware == machine.this_machine().hardware
