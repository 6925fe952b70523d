"""Disks, md arrays and ZFS pools, as the kernel, smartctl, zpool, lsblk and findmnt show them."""

import json
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

from host_agent.shell.disks import probes, smart, topology
from host_agent.shell.disks.probes import DiskProbes
from host_agent.shell.disks.smart import Health, verdict_of
from host_agent.shell.qemu import host_memory
from shared.protocol.messages import HostDependencies
from shared.protocol.storage import StorageConfig

PASSED: Final = {"smart_status": {"passed": True}}
ASLEEP: Final = {
    "smartctl": {
        "exit_status": 2,
        "messages": [{"string": "Device is in STANDBY mode, exit(2)", "severity": "information"}],
    }
}
ZPOOL_STATUS: Final = """\
  pool: tank
 state: DEGRADED
config:

\tNAME                      STATE     READ WRITE CKSUM
\ttank                      DEGRADED     0     0     0
\t  mirror-0                DEGRADED     0     0     0
\t    /dev/sdc1             ONLINE       0     0     0
\t    15207302405812245021  UNAVAIL      0     0     0  was /dev/sdd1

errors: No known data errors
"""


def node(name: str, *children: Any, **fields: str) -> dict[str, Any]:
    return {"name": name, "path": f"/dev/{name}", "fstype": None, "children": children, **fields}


MD0: Final = node("md0", node("my--vg-a"), node("md0p1"))
OUTPUTS: Final = {
    "zpool": ZPOOL_STATUS,
    "lsblk": json.dumps(
        {
            "blockdevices": [
                node("sda", MD0),
                node("sdb", MD0),
                node("sdc", node("sdc1", fstype="zfs_member", label="tank")),
            ]
        }
    ),
    "findmnt": json.dumps(
        {
            "filesystems": [
                {"target": "/", "source": "/dev/vda"},
                {"target": "/on-md", "source": "/dev/md0p1"},
                {"target": "/on-md/zfs", "source": "tank/vms"},
            ]
        }
    ),
}
SRS: Final = (
    *(
        StorageConfig(sr_uuid=x, type="file", device_config={"location": f"/{x}/vms"})
        for x in ("on-md", "on-md/zfs", "elsewhere")
    ),
    *(StorageConfig(sr_uuid=x, type="lvm", device_config={"vg": x}) for x in ("my-vg", "my")),
)


def ata_wear(percent: int) -> dict[str, Any]:
    row = {"offset": 8, "name": "Percentage Used Endurance Indicator", "size": 1, "value": percent}
    other = {"number": 1, "table": [{"offset": 16, "name": "Power-on Hours", "value": 9_000}]}
    return {"ata_device_statistics": {"pages": [other, {"number": 7, "table": [row]}]}}


@pytest.mark.parametrize(
    ("document", "health"),
    [
        (PASSED | ata_wear(99), Health.GOOD),
        (PASSED | ata_wear(100), Health.WORN_OUT),
        (PASSED | {"scsi_percentage_used_endurance_indicator": 101}, Health.WORN_OUT),
        (PASSED | {"nvme_smart_health_information_log": {"percentage_used": 255}}, Health.WORN_OUT),
        ({"smart_status": {"passed": False, "nvme": {"value": 4}}}, Health.FAILING),
        ({"smart_status": {"passed": False, "scsi": {"asc": 93, "ascq": 16}}}, Health.FAILING),
        ({"smart_support": {"available": False}}, Health.UNKNOWN),
        (ASLEEP, Health.UNKNOWN),
        ([], Health.UNKNOWN),
    ],
)
def test_a_disk_is_healthy_only_if_smart_says_so(document: object, health: Health) -> None:
    assert verdict_of(json.dumps(document)).health is health


class Machine:
    """A root directory, and the SMART documents of its disks."""

    def __init__(self, root: Path) -> None:
        self.root, self.documents, self.queries = root, dict[str, object](), list[Any]()
        (root / "sys/block").mkdir(parents=True)
        (root / "sys/class").mkdir()
        (root / "sys/class/block").symlink_to("../block")

    def write(self, files: dict[str, str]) -> None:
        for name, content in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(f"{content}\n")

    def smartctl(self, argv: Any, **_: Any) -> subprocess.CompletedProcess[str]:
        self.queries.append(argv)
        return subprocess.CompletedProcess(
            argv, 8, json.dumps(self.documents.get(argv[-1], PASSED))
        )

    async def findings(self) -> dict[str, object]:
        found = {}
        for probe in DiskProbes(self.root)(HostDependencies(srs=SRS)):
            conditions = await probe.check()
            if conditions != []:
                found[probe.subjects[0]] = conditions and conditions[0].detail
        return {**found}


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    made = Machine(tmp_path)
    made.write({f"sys/block/sd{x}/device/vpd_pg80": f"\0\x01\0\x04  S{x}" for x in "abc"})
    monkeypatch.setattr(smart, "run_program", made.smartctl)
    for module in (probes, topology):
        monkeypatch.setattr(module, "program_output", lambda argv, **_: OUTPUTS[argv[0]])
    return made


async def test_a_failing_disk_is_named_with_its_serial_number_and_its_srs(machine: Machine) -> None:
    assert await machine.findings() == {}
    machine.documents["/dev/sdc"] = {"smart_status": {"passed": False}}
    assert await machine.findings() == {
        "disk sdc with the serial number Sc": "its SMART self-assessment has failed. SRs on it: on-md/zfs."
    }


async def test_a_sleeping_disk_is_not_woken_and_has_no_result(machine: Machine) -> None:
    machine.write({"sys/block/sda/device/power/runtime_status": "suspended"})
    machine.documents["/dev/sdb"] = ASLEEP
    assert [*(await machine.findings()).values()] == [None, None]
    assert [x[-1] for x in machine.queries] == ["/dev/sdb", "/dev/sdc"]
    assert all({"--nocheck=standby", "--device=sat,auto"} <= {*x} for x in machine.queries)


async def test_a_degraded_array_is_named_with_its_disks_and_its_srs(machine: Machine) -> None:
    files = {
        "degraded": "0",
        "raid_disks": "2",
        "dev-sda/state": "in_sync",
        "dev-sdb/state": "faulty",
    }
    machine.write({f"sys/block/md0/md/{name}": x for name, x in files.items()})
    machine.write({"sys/block/md1/md/level": "raid0"})
    assert await machine.findings() == {}
    machine.write({"sys/block/md0/md/degraded": "1"})
    assert await machine.findings() == {
        "RAID array md0": "1 of 2 disks are missing. SRs on it: on-md, my-vg. Failed: sdb with the "
        "serial number Sb. Working: sda with the serial number Sa."
    }


async def test_a_degraded_zfs_pool_is_named_with_its_disks_and_its_srs(machine: Machine) -> None:
    machine.write({"sys/block/sdc/sdc1/partition": "1", "proc/spl/kstat/zfs/tank/state": "ONLINE"})
    (machine.root / "sys/block/sdc1").symlink_to("sdc/sdc1")
    assert await machine.findings() == {}
    machine.write({"proc/spl/kstat/zfs/tank/state": "DEGRADED"})
    assert await machine.findings() == {
        "ZFS pool tank": "ZFS reports DEGRADED. SRs on it: on-md/zfs. Failed: sdd1. Working: sdc "
        "with the serial number Sc."
    }


def test_the_arc_above_its_minimum_counts_as_available_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_memory, "_read_sizes", lambda _: {"MemTotal": 900, "MemAvailable": 50})
    monkeypatch.setattr(host_memory, "ARC_STATISTICS", file := tmp_path / "arcstats")
    assert host_memory.read_available_memory() == (900, 50)
    file.write_text("name  type data\nc_min    4    100\nsize     4    700\nhdr_size  4    9\n")
    assert host_memory.read_available_memory() == (900, 650)


def test_the_free_memory_that_clients_see_includes_the_arc(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_memory, "ARC_STATISTICS", file := tmp_path / "arcstats")
    file.write_text("c_min    4    100\nsize     4    700\n")
    process = pytest.importorskip("host_agent.shell.libvirt.process")
    assert process.free_memory(SimpleNamespace(getMemoryStats=lambda *_: {"free": 1})) == 1_624
