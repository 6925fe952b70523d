"""`vmpool doctor` reports the file systems on which SRs and backup stores are at risk."""

import json
from pathlib import Path
from typing import Any

import pytest

from vmpool.machine.doctor import file_systems
from vmpool.machine.doctor.file_systems import check_file_systems

SYSTEM = {"fstype": "zfs", "source": "rpool/root", "options": "rw", "avail": 100 << 30}


@pytest.mark.parametrize(
    ("facts", "sr_advice", "store_advice"),
    [
        ({"fstype": "xfs"}, "", ""),
        ({"fstype": "cifs"}, "--nfs", "add nobrl"),
        ({"fstype": "smb3", "options": "rw,nobrl"}, "--nfs", "only this pool"),
        ({"fstype": "btrfs"}, "chattr +C /Ceres", ""),
        ({"fstype": "btrfs", "lsattr": "---C-- /Ceres/"}, "", ""),
        ({"fstype": "btrfs", "options": "rw,nodatasum"}, "", ""),
        ({"fstype": "btrfs", "kernel": "6.16.3+deb13-amd64"}, "", ""),
        ({}, "", ""),
        ({"zfs": "disabled\n"}, "sync=standard", "sync=standard"),
        ({"source": "rpool/vms"}, "quota=SIZE rpool/vms", "quota"),
        ({"source": "rpool/vms", "avail": 90 << 30}, "", ""),
        ({"source": "tank/vms"}, "", ""),
    ],
)
def test_each_risk_has_its_advice(
    facts: dict[str, Any], sr_advice: str, store_advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def output(*argv: str) -> str:
        row = SYSTEM | facts if "Ceres" in argv[-1] else SYSTEM
        mounts = json.dumps({"filesystems": [{"fstype": "autofs"}, row]})
        return str(
            {"findmnt": mounts, "lsattr": "--- /Ceres/", "zfs": "standard", "mktemp": "", **facts}[
                argv[0]
            ]
        )

    monkeypatch.setattr(file_systems, "_output", output)
    monkeypatch.setattr("platform.release", lambda: facts.get("kernel", "6.1.0-37-amd64"))
    for advice, findings in (
        (sr_advice, check_file_systems(["/Ceres"])),
        (store_advice, check_file_systems([], ["/Ceres"])),
    ):
        assert [advice in each.advice for each in findings] == [True] * bool(advice)


def test_findmnt_is_understood_and_a_missing_directory_is_skipped(tmp_path: Path) -> None:
    assert file_systems._find_file_system("/proc/sys").type == "proc"
    assert not [*check_file_systems([str(tmp_path / "missing")])]
