"""Reads a disk's SMART data with smartctl, without waking the disk. All calls block."""

import re
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from shared.process.programs import run_program

TIMEOUT_S: Final = 60.0
WORN_OUT_PERCENT: Final = 100
_DISK_NAME: Final = re.compile(r"sd[a-z]+|nvme[0-9]+n[0-9]+")
# A SAN watches its own disks, and a USB bridge may wake its disk to answer.
_REMOTE_PATH: Final = re.compile(r"/(session[0-9]|rport-|usb[0-9]|nvme-fabrics)")
_ATA_WEAR: Final = "Percentage Used Endurance Indicator"
# The serial number follows the header of the SCSI page 0x80.
_PAGE_HEADER_BYTES: Final = 4


class Health(Enum):
    """A verdict about a disk. The value completes "the disk"."""

    GOOD = "is healthy"
    UNKNOWN = "has an unknown health"
    WORN_OUT = "is worn out"
    FAILING = "is failing"


class Verdict(NamedTuple):
    """The health of a disk, and its reason."""

    health: Health
    reason: str = ""


class _Message(Struct):
    string: str = ""


class _Tool(Struct):
    messages: tuple[_Message, ...] = ()


class _Status(Struct):
    passed: bool | None = None


class _NvmeLog(Struct):
    percentage_used: int = 0


class _Statistic(Struct):
    name: str = ""
    value: int = 0


class _Page(Struct):
    table: tuple[_Statistic, ...] = ()


class _Statistics(Struct):
    pages: tuple[_Page, ...] = ()


class _Document(Struct):
    """The parts of the output of `smartctl --json` that decide the verdict."""

    smartctl: _Tool | None = None
    smart_status: _Status | None = None
    nvme_smart_health_information_log: _NvmeLog | None = None
    scsi_percentage_used_endurance_indicator: int = 0
    ata_device_statistics: _Statistics | None = None


def is_local_disk(device: Path) -> bool:
    """Return whether a directory of /sys/block is a SATA, SAS or NVMe disk of this machine."""
    return bool(_DISK_NAME.fullmatch(device.name)) and not _REMOTE_PATH.search(
        str(device.resolve())
    )


def serial_of(device: Path) -> str:
    """Return the serial number that the kernel has cached for a disk, or ""."""
    for name, start in (
        ("device/serial", 0),
        ("device/vpd_pg80", _PAGE_HEADER_BYTES),
        ("serial", 0),
    ):
        with suppress(OSError):
            return (device / name).read_bytes()[start:].decode("ascii", "replace").strip("\0 \n")
    return ""


def read_health(device: Path) -> Verdict:
    """Return the verdict about a disk, given its directory in /sys/block."""
    if not is_local_disk(device):
        return Verdict(Health.UNKNOWN, "it is not a local SATA, SAS or NVMe disk")
    with suppress(OSError):  # Opening the device would resume it.
        if (device / "device/power/runtime_status").read_text().startswith("suspend"):
            return Verdict(Health.UNKNOWN, "it is asleep")
    # The detection of the type could wake the disk.
    kind = "nvme" if device.name.startswith("nvme") else "sat,auto"
    argv = ("smartctl", "--json", "--nocheck=standby", f"--device={kind}", "--health")
    done = run_program(
        (*argv, "--attributes", "--log=devstat", f"/dev/{device.name}"), timeout_s=TIMEOUT_S
    )
    if not done.stdout:
        return Verdict(
            Health.UNKNOWN, f"smartctl of smartmontools has failed: {done.stderr.strip()}"
        )
    return verdict_of(done.stdout)


def verdict_of(text: str) -> Verdict:
    """Return the verdict for the output of `smartctl --json`, whose exit code does not matter."""
    try:
        document = msgspec.json.decode(text, type=_Document)
    except msgspec.DecodeError as error:
        return Verdict(Health.UNKNOWN, f"smartctl's output is unreadable: {error}")
    passed = document.smart_status.passed if document.smart_status else None
    if passed is False:
        return Verdict(Health.FAILING, "its SMART self-assessment has failed")
    nvme, pages = document.nvme_smart_health_information_log, document.ata_device_statistics
    ata = (
        x.value
        for page in (pages.pages if pages else ())
        for x in page.table
        if x.name == _ATA_WEAR
    )
    used = max(
        document.scsi_percentage_used_endurance_indicator, nvme.percentage_used if nvme else 0, *ata
    )
    if used >= WORN_OUT_PERCENT:
        return Verdict(Health.WORN_OUT, f"it has used {used} % of its rated writes")
    if passed:
        return Verdict(Health.GOOD)
    messages = document.smartctl.messages if document.smartctl else ()
    return Verdict(Health.UNKNOWN, messages[0].string if messages else "it reports no SMART status")
