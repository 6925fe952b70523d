"""The recorded exit codes of sg_persist 1.46 (Debian 12) and 1.48 (Debian 13) are understood."""

from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.luns import programs, reservations
from host_agent.shell.luns.devices import Disk
from shared.storage.luns import Reservation
from tests.support.fake_programs import fake_program

DISK: Final = Disk(name="sda", address="1:0:0:1", session="", properties={})
# The message and the exit code for one response of an array: "invalid field in parameter list".
REJECTIONS: Final = {
    "Debian 12": ("sg_persist failed: Illegal request", 5),
    "Debian 13": ("sg_persist failed: Illegal request, Invalid field in parameter list", 19),
}


@pytest.mark.parametrize(("message", "code"), REJECTIONS.values(), ids=REJECTIONS)
async def test_a_lun_that_rejects_the_request_has_no_support_for_reservations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, message: str, code: int
) -> None:
    fake_program(tmp_path / "sg_persist", f"echo '{message}' >&2; exit {code}", monkeypatch)
    monkeypatch.setattr(programs, "RUN_DIRECTORY", tmp_path)
    monkeypatch.setattr(Disk, "is_running", True)
    monkeypatch.setattr(reservations, "disks_of", lambda _scsi_id: [DISK])

    assert await reservations.LunReservations("36001").read() == Reservation(is_supported=False)
